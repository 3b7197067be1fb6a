//! Validates the connection settings and builds a client's parts: credentials, and plain HTTP or TLS.
//!
//! The SQS and SNS crates each copy their connection keys into [`Settings`]. From those, they choose the credentials
//! and the [`Destination`], and combine the two into the [`Parts`] of their SDK's client.
//!
//! The user should see all configuration errors at once. A method that takes the errors found so far therefore
//! validates even if there are some, and appends its own.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use aws_credential_types::Credentials;
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider};
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_smithy_http_client::tls::{self, TlsContext, TrustStore};
use aws_smithy_runtime_api::client::http::SharedHttpClient;
use aws_smithy_types::retry::RetryConfig;
use aws_smithy_types::timeout::TimeoutConfig;
use outbox_core::ConfigError;

const CRYPTO: CryptoMode = cfg_select! {
    feature = "aws-lc-rs" => CryptoMode::AwsLc,
    feature = "ring" => CryptoMode::Ring,
    _ => compile_error!("TLS needs a crypto provider: enable `aws-lc-rs` or `ring` for each outbox crate"),
};

pub use crate::url::{Url, shown};

/// The provider name that the SDK reports for credentials from the configuration.
const PROVIDER_NAME: &str = "outbox";

/// The connection settings of a configuration. Each field is named after its key. `Debug` shows none of them.
pub struct Settings<'a> {
    /// The endpoint override.
    pub endpoint_url: Option<&'a str>,
    /// The access key.
    pub access_key_id: Option<&'a str>,
    /// The secret of the access key.
    pub secret_access_key: Option<&'a str>,
    /// The session token of a temporary access key.
    pub session_token: Option<&'a str>,
    /// A PEM file of additional CA certificates.
    pub ca_file: Option<&'a Path>,
}

impl Settings<'_> {
    /// Returns the configured access key as a credentials provider, or `None` if no complete key is configured.
    #[must_use]
    pub fn credentials(&self) -> Option<SharedCredentialsProvider> {
        let id = self.access_key_id?;
        let secret = self.secret_access_key?;

        let key = Credentials::new(id, secret, self.session_token.map(str::to_owned), None, PROVIDER_NAME);
        Some(SharedCredentialsProvider::new(key))
    }

    /// Checks that the application's own credentials provider can take the place of an access key, and returns it.
    ///
    /// # Errors
    /// Fails if the configuration also contains an access key.
    pub fn provider(
        &self,
        custom_provider: impl ProvideCredentials + 'static,
    ) -> Result<SharedCredentialsProvider, Vec<ConfigError>> {
        if self.access_key_id.is_some() || self.secret_access_key.is_some() {
            return Err(vec![ConfigError::new("access_key_id", "must not be set when a credentials provider is used")]);
        }
        Ok(SharedCredentialsProvider::new(custom_provider))
    }

    /// Validates the settings, and combines `region` with the endpoint: `endpoint_url`, or else `default_endpoint`.
    ///
    /// # Errors
    /// Returns `region_errors`, followed by the errors in these settings. They never include credentials.
    ///
    /// A `region` of `None` fails too, but adds no error: it means an invalid queue URL or topic ARN, which is reported
    /// under its own key.
    pub fn destination(
        &self,
        region: Option<String>,
        default_endpoint: Option<String>,
        region_errors: Vec<ConfigError>,
    ) -> Result<Destination, Vec<ConfigError>> {
        let mut errors = region_errors;

        let endpoint = self.choose_endpoint(default_endpoint, &mut errors);
        let plain = endpoint.as_ref().is_some_and(|url| url.starts_with("http://"));
        self.check_ca_file(plain, &mut errors);
        self.check_access_key(&mut errors);

        match region {
            Some(region) if errors.is_empty() => Ok(Destination { region, endpoint, plain }),
            _ => Err(errors),
        }
    }

    /// Returns `endpoint_url` if it is set, and otherwise `default`. An invalid URL adds an error and gives `None`.
    fn choose_endpoint(&self, default: Option<String>, errors: &mut Vec<ConfigError>) -> Option<String> {
        let Some(url) = self.endpoint_url else { return default };

        if Url::parse(url).is_none() {
            let problem = "must look like https://host:port, without user, password or spaces";
            errors.push(ConfigError::new("endpoint_url", problem));
            return None;
        }
        Some(url.to_owned())
    }

    fn check_ca_file(&self, plain: bool, errors: &mut Vec<ConfigError>) {
        if plain && self.ca_file.is_some() {
            errors.push(ConfigError::new("ca_file", "must not be set for an http:// endpoint"));
        }
    }

    fn check_access_key(&self, errors: &mut Vec<ConfigError>) {
        if self.access_key_id.is_some() != self.secret_access_key.is_some() {
            errors.push(ConfigError::new("access_key_id", "must be set together with secret_access_key"));
        }
        if self.session_token.is_some() && self.access_key_id.is_none() {
            errors.push(ConfigError::new("session_token", "requires access_key_id and secret_access_key"));
        }
    }

    /// Assembles a client's parts from the results of [`Self::destination`] and of choosing the credentials. The only
    /// I/O is reading `ca_file`.
    ///
    /// # Errors
    /// Returns `other_errors`, which concern the caller's other settings, followed by the errors of `destination` or
    /// else one for missing credentials. If there are none, fails if `ca_file` is unreadable or invalid.
    pub fn parts(
        &self,
        destination: Result<Destination, Vec<ConfigError>>,
        credentials: Option<SharedCredentialsProvider>,
        other_errors: Vec<ConfigError>,
    ) -> Result<Parts, Vec<ConfigError>> {
        let mut errors = other_errors;

        let (destination, credentials) = match require_both(destination, credentials) {
            Ok(both) => both,
            Err(new_errors) => {
                errors.extend(new_errors);
                return Err(errors);
            }
        };
        if !errors.is_empty() {
            return Err(errors);
        }

        let http_client = http_client(self.ca_file, destination.plain).map_err(|error| vec![error])?;
        Ok(Parts { destination, credentials, http_client })
    }
}

impl fmt::Debug for Settings<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").finish_non_exhaustive()
    }
}

/// The region and endpoint that requests are sent to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    /// The region that signs requests.
    pub region: String,
    /// `None` selects the SDK's default endpoint for the region.
    pub endpoint: Option<String>,
    /// Whether the endpoint uses plain `http://`, without TLS.
    pub plain: bool,
}

/// Everything that a service's client is built from.
pub struct Parts {
    /// Where requests go.
    pub destination: Destination,
    /// The credentials that sign requests.
    pub credentials: SharedCredentialsProvider,
    /// The transport.
    pub http_client: SharedHttpClient,
}

/// Omits the credentials.
impl fmt::Debug for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parts").field("destination", &self.destination).finish_non_exhaustive()
    }
}

/// The settings that replace a client's own, even if the application has supplied that client.
#[derive(Debug, Clone)]
pub struct Overrides {
    /// SDK retries are disabled. After a lost response, they would create duplicates that the relay cannot count and
    /// delays that it cannot bound. The relay retries instead, with the same send key.
    pub retries: RetryConfig,
    /// Limits only the time to connect. The caller applies the timeout of the whole request.
    pub timeouts: TimeoutConfig,
}

impl Overrides {
    /// Creates the overrides for the configured `connect_timeout`.
    #[must_use]
    pub fn new(connect_timeout: Duration) -> Self {
        let timeouts = TimeoutConfig::builder().connect_timeout(connect_timeout).build();
        Self { retries: RetryConfig::disabled(), timeouts }
    }
}

/// Fails with the errors of `destination`, or else if there are no credentials.
fn require_both(
    destination: Result<Destination, Vec<ConfigError>>,
    credentials: Option<SharedCredentialsProvider>,
) -> Result<(Destination, SharedCredentialsProvider), Vec<ConfigError>> {
    // These errors come first, because they already report an incomplete access key.
    let destination = destination?;

    let Some(credentials) = credentials else {
        let problem = "must be set together with secret_access_key, unless a credentials provider is used";
        return Err(vec![ConfigError::new("access_key_id", problem)]);
    };
    Ok((destination, credentials))
}

/// Builds the HTTP client. It has TLS unless `plain` is set.
fn http_client(ca_file: Option<&Path>, plain: bool) -> Result<SharedHttpClient, ConfigError> {
    let builder = aws_smithy_http_client::Builder::new();
    if plain {
        return Ok(builder.build_http());
    }

    let builder = builder.tls_provider(tls::Provider::Rustls(CRYPTO));
    match ca_file {
        Some(file) => Ok(builder.tls_context(tls_context(file)?).build_https()),
        None => Ok(builder.build_https()),
    }
}

/// Trusts the CA certificates in `ca_file` in addition to the system's.
fn tls_context(ca_file: &Path) -> Result<TlsContext, ConfigError> {
    let pem = outbox_tls::read(ca_file).map_err(invalid_ca_file)?;
    // Validate the certificates first, because the HTTP client panics on an invalid one.
    outbox_tls::ca_certificates(ca_file, &pem).map_err(invalid_ca_file)?;

    TlsContext::builder()
        .with_trust_store(TrustStore::default().with_pem_certificate(pem))
        .build()
        .map_err(|error| invalid_ca_file(format!("{}: {error}", ca_file.display())))
}

fn invalid_ca_file(problem: impl fmt::Display) -> ConfigError {
    ConfigError::new("ca_file", problem.to_string())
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
            let problem = http_client(Some(file.as_path()), false).unwrap_err().to_string();
            assert!(problem.starts_with("ca_file: ") && problem.contains(expected), "{problem}");
        };
        check(None, "ca.pem: No such file");
        check(Some("no certificate"), "no certificate in PEM");
        check(Some("-----BEGIN CERTIFICATE-----\nü\n-----END CERTIFICATE-----\n"), "malformed PEM");
        check(Some("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"), "invalid CA certificate");
    }
}
