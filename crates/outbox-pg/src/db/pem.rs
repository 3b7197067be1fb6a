//! Loads the certificates and the key of a connection, with errors that never quote them.

use std::path::Path;

use outbox_tls::PemError;
use outbox_tls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sqlx::ConnectOptions as _;
use sqlx::postgres::PgConnectOptions;

/// Replaces the driver's errors about these settings.
pub(super) const UNUSABLE: &str = "cannot use the certificates or the key";

/// The start of each of the driver's untyped TLS and configuration errors that is known to quote no input.
const HARMLESS: [&str; 3] = ["server does not support TLS", "user auth key and certs", "Failed to saslprep"];

/// A client's certificate chain and private key.
pub(crate) type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// The settings `sslrootcert`, `sslcert` and `sslkey` as sqlx prints them: `file: <path>`, or inline PEM.
pub(crate) struct PemSettings {
    root: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
}

impl PemSettings {
    /// sqlx resolves the settings, also from `PG…` variables, but exposes them only through the URL that it generates.
    pub(crate) fn of(options: &PgConnectOptions) -> Self {
        // The driver panics if the host or user needs escaping in a URL.
        let url = options.clone().host("localhost").username("user").to_url_lossy();
        let parameter = |name| url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned());

        Self { root: parameter("sslrootcert"), certificate: parameter("sslcert"), key: parameter("sslkey") }
    }

    pub(crate) fn roots(&self) -> Result<Option<Vec<CertificateDer<'static>>>, String> {
        let Some(root) = &self.root else { return Ok(None) };
        load("`database.ca_file` or `sslrootcert`", root, outbox_tls::certificates).map(Some)
    }

    pub(crate) fn identity(&self) -> Result<Option<Identity>, String> {
        let (Some(certificate), Some(key)) = (&self.certificate, &self.key) else { return Ok(None) };

        let chain = load("`sslcert`", certificate, outbox_tls::certificates)?;
        let key = load("`sslkey`", key, outbox_tls::private_key)?;
        Ok(Some((chain, key)))
    }

    /// Says which setting is unusable and why, looking in the driver's order.
    pub(super) fn problem(&self) -> Option<String> {
        self.identity().err().or_else(|| self.roots().err())
    }
}

/// Replaces each file that starts with a byte order mark, which the driver cannot parse, with its decoded content.
pub(crate) fn with_decoded_files(mut options: PgConnectOptions) -> PgConnectOptions {
    let PemSettings { root, certificate, key } = PemSettings::of(&options);

    if let Some(pem) = read_if_marked(root) {
        options = options.ssl_root_cert_from_pem(pem);
    }
    if let Some(pem) = read_if_marked(certificate) {
        options = options.ssl_client_cert_from_pem(pem);
    }
    if let Some(pem) = read_if_marked(key) {
        options = options.ssl_client_key_from_pem(pem);
    }
    options
}

fn read_if_marked(setting: Option<String>) -> Option<Vec<u8>> {
    outbox_tls::read_if_marked(Path::new(setting?.strip_prefix("file: ")?))
}

fn load<T>(name: &str, setting: &str, parse: fn(&[u8]) -> Result<T, PemError>) -> Result<T, String> {
    let Some(path) = setting.strip_prefix("file: ") else {
        return parse(setting.as_bytes()).map_err(|error| format!("{name}: {error}"));
    };

    let pem = outbox_tls::read(Path::new(path)).map_err(|error| format!("{name}: {error}"))?;
    parse(&pem).map_err(|error| format!("{name}: {path}: {error}"))
}

/// Removes the text of an error that may come from parsing PEM, because the driver quotes the input. The driver has no
/// type for those errors, so an unknown one counts as such.
pub(crate) fn without_quoted_input(error: sqlx::Error) -> sqlx::Error {
    let (sqlx::Error::Tls(cause) | sqlx::Error::Configuration(cause)) = &error else { return error };

    let text = cause.to_string();
    let is_harmless = cause.is::<outbox_tls::rustls::Error>()
        || cause.is::<outbox_tls::rustls::pki_types::InvalidDnsNameError>()
        || HARMLESS.iter().any(|start| text.starts_with(start));
    if is_harmless { error } else { sqlx::Error::Tls(UNUSABLE.into()) }
}
