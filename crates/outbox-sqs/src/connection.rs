//! Makes the client of SQS: HTTP over rustls with `ring`, or plain, and nothing that retries by itself.

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::retry::RetryConfig;
use aws_sdk_sqs::config::timeout::TimeoutConfig;
use aws_sdk_sqs::config::{
    BehaviorVersion, Builder, Config, Credentials, Region, SharedCredentialsProvider, SharedHttpClient,
};
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{self, TlsContext, TrustStore};
use outbox_core::ConfigError;

use crate::config::{Destination, SqsConfig};

/// What the SDK calls the source of a key from the config.
const PROVIDER_NAME: &str = "outbox";

/// The access key of the config, if there is one.
pub(crate) fn credentials(config: &SqsConfig) -> Option<SharedCredentialsProvider> {
    let (id, secret) = (config.access_key_id.clone()?, config.secret_access_key.clone()?);
    let key = Credentials::new(id, secret, config.session_token.clone(), None, PROVIDER_NAME);
    Some(SharedCredentialsProvider::new(key))
}

/// Makes a client. It does no I/O but reading `ca_file`.
///
/// # Errors
/// When `ca_file` holds no certificates.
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

/// What holds for each request, also over a client that the user made.
///
/// The SDK must not send again by itself: after a lost answer that makes copies which nobody counts, and waits which
/// nobody bounds. The relay does it, with the same id.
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
    // The HTTP client panics on an invalid certificate.
    outbox_tls::ca_certificates(file, &pem).map_err(invalid)?;
    let context = TlsContext::builder().with_trust_store(TrustStore::default().with_pem_certificate(pem)).build();
    let context = context.map_err(|error| ConfigError::new("ca_file", format!("{}: {error}", file.display())))?;
    Ok(builder.tls_context(context).build_https())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_without_certificates_is_refused_before_it_is_used() {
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
