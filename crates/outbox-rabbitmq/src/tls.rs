//! The TLS configuration, with the provider that the application has installed, or else with `ring`. Left to the client
//! library, the first connection would install one for the whole process.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use lapin::tcp::RustlsConnector;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use crate::config::RabbitMqConfig;

/// Reads the files at each connect, so that renewed certificates are taken up without a restart. The system's authorities
/// are trusted beside those of `ca_file`.
///
/// # Errors
/// When a file can't be read or holds nothing of its kind, with its name; when there is no authority at all.
pub(crate) async fn connector(config: &RabbitMqConfig) -> io::Result<RustlsConnector> {
    let ca = config.ca_file.clone();
    let identity = config.cert_file.clone().zip(config.key_file.clone());
    let read = move || client_config(ca.as_deref(), identity.as_ref());
    Ok(tokio::task::spawn_blocking(read).await.map_err(io::Error::other)??.into())
}

fn client_config(ca: Option<&Path>, identity: Option<&(PathBuf, PathBuf)>) -> io::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    // Systems hold authorities that this library can't use; the others count.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if let Some(file) = ca {
        for certificate in certificates(file)? {
            roots.add(certificate).map_err(|error| invalid(file, error))?;
        }
    }
    if roots.is_empty() {
        return Err(io::Error::other("this system has no trusted authorities; set ca_file"));
    }
    let provider = CryptoProvider::get_default().cloned().unwrap_or_else(|| Arc::new(ring::default_provider()));
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots);
    let Some((cert_file, key_file)) = identity else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = certificates(cert_file)?;
    // What the parser says may quote the file, which holds a secret.
    let key = PrivateKeyDer::from_pem_slice(&bytes_of(key_file)?)
        .map_err(|_| invalid(key_file, "holds no private key in PEM"))?;
    builder.with_client_auth_cert(chain, key).map_err(|error| invalid(cert_file, error))
}

fn certificates(file: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let pem = bytes_of(file)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    found.ok().filter(|found| !found.is_empty()).ok_or_else(|| invalid(file, "holds no certificate in PEM"))
}

fn bytes_of(file: &Path) -> io::Result<Vec<u8>> {
    // tidy: certificates are renewed while a relay runs, so the adapter reads them at each connect
    std::fs::read(file).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.display())))
}

fn invalid(file: &Path, problem: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {problem}", file.display()))
}

/// A plain AMQP listener answers a TLS handshake with its protocol header and closes the connection.
pub(crate) fn explain_handshake(error: io::Error) -> io::Error {
    let cause = match (error.get_ref().and_then(|cause| cause.downcast_ref()), error.kind()) {
        (Some(rustls::Error::InvalidMessage(_)), _) => "the peer does not speak TLS",
        (_, io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof) => {
            "the peer does not speak TLS or is shutting down"
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{cause} (amqps:// needs the TLS port, usually 5671): {error}"))
}
