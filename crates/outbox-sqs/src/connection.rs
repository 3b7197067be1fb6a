//! Builds the SQS client: credentials, plain HTTP or rustls with `ring`, and disabled SDK retries.

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::retry::RetryConfig;
use aws_sdk_sqs::config::timeout::TimeoutConfig;
use aws_sdk_sqs::config::{
    BehaviorVersion, Builder, Config, Credentials, ProvideCredentials, Region, SharedCredentialsProvider,
    SharedHttpClient,
};
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{self, TlsContext, TrustStore};
use outbox_core::ConfigError;

use crate::config::{Destination, SqsConfig};

/// The provider name that the SDK reports for credentials from the configuration.
const PROVIDER_NAME: &str = "outbox";

/// Returns a provider for the configured access key, if there is one.
pub(crate) fn credentials(config: &SqsConfig) -> Option<SharedCredentialsProvider> {
    let (id, secret) = (config.access_key_id.clone()?, config.secret_access_key.clone()?);
    let key = Credentials::new(id, secret, config.session_token.clone(), None, PROVIDER_NAME);
    Some(SharedCredentialsProvider::new(key))
}

/// Wraps an application's credentials provider. Fails if the configuration also contains an access key.
pub(crate) fn provider(
    config: &SqsConfig,
    credentials: impl ProvideCredentials + 'static,
) -> Result<SharedCredentialsProvider, Vec<ConfigError>> {
    if config.access_key_id.is_some() || config.secret_access_key.is_some() {
        return Err(vec![ConfigError::new("access_key_id", "must not be set when a credentials provider is used")]);
    }
    Ok(SharedCredentialsProvider::new(credentials))
}

/// Validates the connection settings and builds a client. `errors` holds the caller's own validation errors.
pub(crate) fn checked_client(
    config: &SqsConfig,
    credentials: Option<SharedCredentialsProvider>,
    mut errors: Vec<ConfigError>,
) -> Result<Client, Vec<ConfigError>> {
    match (config.check_connecting(), credentials) {
        (Ok(destination), Some(credentials)) if errors.is_empty() => {
            return connect(config, destination, credentials).map_err(|error| vec![error]);
        }
        (Ok(_), None) => {
            let problem = "must be set together with secret_access_key, unless a credentials provider is used";
            errors.push(ConfigError::new("access_key_id", problem));
        }
        (connecting, _) => errors.extend(connecting.err().unwrap_or_default()),
    }
    Err(errors)
}

/// Builds a client. The only I/O is reading `ca_file`.
///
/// # Errors
/// Fails if `ca_file` is unreadable or contains no valid certificates.
pub(crate) fn connect(
    config: &SqsConfig,
    destination: Destination,
    credentials: SharedCredentialsProvider,
) -> Result<Client, ConfigError> {
    let mut settings = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(destination.region))
        .credentials_provider(credentials)
        .http_client(http_client(config, destination.plain)?);
    settings.set_endpoint_url(destination.endpoint);
    Ok(Client::from_conf(settings.build()))
}

/// Returns the settings that are applied to every request, even with a client supplied by the application.
///
/// SDK retries are disabled. After a lost response, they would create duplicates that the relay cannot count and delays
/// that it cannot bound. The relay retries instead, with the same event ID.
pub(crate) fn request_overrides(config: &SqsConfig) -> Builder {
    let timeouts = TimeoutConfig::builder().connect_timeout(config.connect_timeout).build();
    Config::builder().retry_config(RetryConfig::disabled()).timeout_config(timeouts)
}

fn http_client(config: &SqsConfig, plain: bool) -> Result<SharedHttpClient, ConfigError> {
    let builder = aws_smithy_http_client::Builder::new();
    if plain {
        return Ok(builder.build_http());
    }
    let builder = builder.tls_provider(tls::Provider::Rustls(CryptoMode::Ring));
    let Some(file) = &config.ca_file else { return Ok(builder.build_https()) };
    let invalid = |error: std::io::Error| ConfigError::new("ca_file", error.to_string());
    let pem = outbox_tls::read(file).map_err(invalid)?;
    // Validate the certificates first, because the HTTP client panics on an invalid one.
    outbox_tls::ca_certificates(file, &pem).map_err(invalid)?;
    let context = TlsContext::builder().with_trust_store(TrustStore::default().with_pem_certificate(pem)).build();
    let context = context.map_err(|error| ConfigError::new("ca_file", format!("{}: {error}", file.display())))?;
    Ok(builder.tls_context(context).build_https())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reject_missing_or_invalid_ca_file() {
        let dir = tempfile::tempdir().unwrap();
        let check = |text: Option<&str>, expected: &str| {
            let file = dir.path().join("ca.pem");
            match text {
                Some(text) => std::fs::write(&file, text).unwrap(),
                None => assert!(!file.exists()),
            }
            let config = SqsConfig::new("https://localhost/1/q").with_ca_file(&file);
            let problem = http_client(&config, false).unwrap_err().to_string();
            assert!(problem.starts_with("ca_file: ") && problem.contains(expected), "{problem}");
        };
        check(None, "ca.pem: No such file");
        check(Some("no certificate"), "no certificate in PEM");
        check(Some("-----BEGIN CERTIFICATE-----\nü\n-----END CERTIFICATE-----\n"), "malformed PEM");
        check(Some("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"), "invalid CA certificate");
    }
}
