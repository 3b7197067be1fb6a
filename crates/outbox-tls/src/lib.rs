//! Loads CA certificates, client identities and [text] files for the outbox crates. Internal: this API is not stable.
//!
//! Loading blocks on file I/O and is never cached, so callers pick up renewed certificates. Errors name the file and the
//! likely cause, but never quote the content, because it may be a private key. Where a client library parses the files
//! itself, adapters replace its error with one from this crate.
//!
//! # Example
//!
//! Build a rustls client configuration that also trusts a private CA and presents a client certificate:
//!
//! ```no_run
//! use outbox_tls::Files;
//! use outbox_tls::rustls::ClientConfig;
//!
//! let files = Files {
//!     ca: Some("/etc/outbox/ca.pem".into()),
//!     identity: Some(("/etc/outbox/client.pem".into(), "/etc/outbox/client.key".into())),
//! };
//! let config: ClientConfig = files.load()?;
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Cargo features
//!
//! `aws-lc-rs`, on by default, or `ring` chooses the [`provider`]. The crates that use this one have the same features.
//!
//! # Next steps
//!
//! Applications configure TLS through a publisher crate, such as `outbox-rabbitmq` or `outbox-nats`. Adapters use
//! [`Files`], or [`ca_certificates`] and [`builder`] to trust only specific CA certificates.

mod file;
mod pem;
pub mod text;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

pub use rustls;
use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};

pub use self::file::{HIDDEN_NAME, may_be_secret, read, read_if_marked, read_text};
pub use self::pem::{PemError, certificates, private_key};

/// The PEM files of a TLS client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// CA certificates to trust in addition to the system's.
    pub ca: Option<PathBuf>,
    /// The client certificate chain and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl Files {
    /// Builds a client configuration.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if there are no CA certificates at all.
    pub fn load(&self) -> io::Result<ClientConfig> {
        let roots = self.trusted_roots(Roots::Required)?;
        self.client_config(roots)
    }

    /// Like [`load`](Self::load), but accepts a system without CA certificates. Use it for connections that may not
    /// need TLS.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid.
    pub fn load_optional(&self) -> io::Result<ClientConfig> {
        let roots = self.trusted_roots(Roots::Optional)?;
        self.client_config(roots)
    }

    /// Checks only that the files are readable PEM of the right kind.
    ///
    /// # Errors
    /// Returns the problem of the first file that is not.
    pub fn check(&self) -> io::Result<()> {
        if let Some(file) = &self.ca {
            parse_file("ca_file", file, certificates)?;
        }
        if let Some((cert_file, key_file)) = &self.identity {
            parse_file("cert_file", cert_file, certificates)?;
            parse_file("key_file", key_file, private_key)?;
        }
        Ok(())
    }

    /// Loads the configured CA certificates and those of the system.
    fn trusted_roots(&self, requirement: Roots) -> io::Result<RootCertStore> {
        let mut roots = match &self.ca {
            Some(file) => ca_certificates(file, &read_setting("ca_file", file)?)?,
            None => RootCertStore::empty(),
        };

        let system = rustls_native_certs::load_native_certs();
        // System stores often contain certificates that rustls cannot parse.
        roots.add_parsable_certificates(system.certs);

        if requirement == Roots::Required && roots.is_empty() {
            // The loader's errors can quote a file or the value of `SSL_CERT_FILE`.
            let cause = if system.errors.is_empty() { "" } else { " (a file of them is unreadable or malformed)" };
            return Err(io::Error::other(format!(
                "this system has no CA certificates{cause}; install them or set SSL_CERT_FILE"
            )));
        }

        Ok(roots)
    }

    /// Builds a configuration that trusts `roots`, and presents the client identity if there is one.
    fn client_config(&self, roots: RootCertStore) -> io::Result<ClientConfig> {
        let builder = builder(roots)?;
        let Some((cert_file, key_file)) = &self.identity else { return Ok(builder.with_no_client_auth()) };

        let chain = parse_file("cert_file", cert_file, certificates)?;
        let key = parse_file("key_file", key_file, private_key)?;
        builder.with_client_auth_cert(chain, key).map_err(|error| invalid(cert_file, error))
    }
}

/// Whether it is an error to find no CA certificates at all.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Roots {
    Required,
    Optional,
}

/// Returns the CA certificates of the system trust store, which `SSL_CERT_FILE` and `SSL_CERT_DIR` can replace.
#[must_use]
pub fn system_certificates() -> Vec<rustls::pki_types::CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// Returns the crypto provider that the application has installed, or else that of the enabled feature.
///
/// Unlike rustls, it installs nothing, and does not panic if both providers are compiled in.
#[must_use]
#[allow(deprecated, reason = "rustls deprecates `ring` for its lack of post-quantum algorithms")]
pub fn provider() -> Arc<CryptoProvider> {
    if let Some(installed) = CryptoProvider::get_default() {
        return Arc::clone(installed);
    }

    cfg_select! {
        feature = "aws-lc-rs" => Arc::new(rustls::crypto::aws_lc_rs::default_provider()),
        feature = "ring" => Arc::new(rustls::crypto::ring::default_provider()),
        _ => compile_error!("TLS needs a crypto provider: enable `aws-lc-rs` or `ring` for each outbox crate"),
    }
}

/// Installs the [`provider`] for the process, unless the application has installed one. Call it only before a library
/// that would otherwise panic if both providers are compiled in.
pub fn install_provider() {
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}

/// Starts a configuration that trusts only `roots`.
///
/// # Errors
/// Fails if the provider has no usable cipher suites.
pub fn builder(roots: RootCertStore) -> io::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    Ok(builder.with_root_certificates(roots))
}

/// Parses `pem`, the contents of `file`, as CA certificates.
///
/// # Errors
/// Fails if there is no certificate or any is invalid.
pub fn ca_certificates(file: &Path, pem: &[u8]) -> io::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(pem).map_err(|error| invalid(file, error))? {
        roots.add(certificate).map_err(|error| invalid(file, format_args!("invalid CA certificate: {error}")))?;
    }
    Ok(roots)
}

fn parse_file<T>(setting: &str, file: &Path, parse: fn(&[u8]) -> Result<T, PemError>) -> io::Result<T> {
    parse(&read_setting(setting, file)?).map_err(|error| invalid(file, error))
}

/// Like [`read`], but names the setting if the error cannot name the file.
fn read_setting(setting: &str, file: &Path) -> io::Result<Vec<u8>> {
    read(file).map_err(|error| {
        if may_be_secret(file) { io::Error::new(error.kind(), format!("{setting}: {error}")) } else { error }
    })
}

fn invalid(file: &Path, problem: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {problem}", file.display()))
}
