//! Opens the socket of a replication connection and negotiates TLS.
//!
//! sqlx cannot open such a connection. This module takes sqlx's options and applies them itself, so that `sslmode` and
//! the certificate settings mean the same for both kinds of connection.

use std::fmt::Display;
use std::sync::Arc;

use bytes::BytesMut;
use outbox_core::wire::percent_decode;
use postgres_protocol::message::frontend;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use sqlx::ConnectOptions as _;
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::db::connect::tls::explain as add_tls_advice;
use crate::db::pem::PemSettings;
use crate::wal::error::{CaptureError, Result};

/// A socket, with or without TLS.
pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Transport for T {}

/// Connects to the server, and negotiates TLS as `sslmode` requires.
pub(super) async fn open(options: &PgConnectOptions, credentials: &Credentials) -> Result<Box<dyn Transport>> {
    let mut socket = connect_socket(options).await?;

    // With `allow`, libpq would try TLS after a refusal. sqlx does not, so neither does this connection.
    let mode = options.get_ssl_mode();
    if matches!(mode, PgSslMode::Disable | PgSslMode::Allow) {
        return Ok(socket);
    }

    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    socket.write_all(&request).await?;

    // Read exactly one byte, so that no plaintext is mistaken for part of the TLS session.
    match socket.read_u8().await? {
        // The server answers `S` if it supports TLS, and `N` if not.
        b'S' => handshake(socket, options, credentials).await,
        b'N' if matches!(mode, PgSslMode::Prefer) => Ok(socket),
        _ => Err(tls_error(add_tls_advice("the server does not support TLS", mode))),
    }
}

/// The password and TLS files of a connection.
pub(super) struct Credentials {
    pub(super) password: Vec<u8>,
    pem: PemSettings,
}

impl Credentials {
    /// sqlx resolves the password, also from `PGPASSWORD` and the password file, but exposes it only through a URL.
    pub(super) fn of(options: &PgConnectOptions) -> Self {
        // Substitute a plain host and user name, because sqlx panics when it builds a URL from ones that need escaping.
        let url = options.clone().host("localhost").username("user").to_url_lossy();

        Self { password: percent_decode(url.password().unwrap_or_default().as_bytes()), pem: PemSettings::of(options) }
    }
}

async fn connect_socket(options: &PgConnectOptions) -> Result<Box<dyn Transport>> {
    let port = options.get_port();

    #[cfg(unix)]
    if let Some(directory) = socket_directory(options) {
        let path = directory.join(format!(".s.PGSQL.{port}"));
        return Ok(Box::new(tokio::net::UnixStream::connect(path).await?));
    }

    let socket = TcpStream::connect((options.get_host(), port)).await?;
    socket.set_nodelay(true)?;
    Ok(Box::new(socket))
}

/// Returns the directory of the server's Unix socket, or `None` to use TCP.
#[cfg(unix)]
fn socket_directory(options: &PgConnectOptions) -> Option<std::path::PathBuf> {
    match options.get_socket() {
        Some(directory) => Some(directory.clone()),
        None if options.get_host().starts_with('/') => Some(options.get_host().into()),
        None => None,
    }
}

async fn handshake(
    socket: Box<dyn Transport>,
    options: &PgConnectOptions,
    credentials: &Credentials,
) -> Result<Box<dyn Transport>> {
    let mode = options.get_ssl_mode();
    let name = ServerName::try_from(options.get_host().to_owned()).map_err(tls_error)?;
    let connector = TlsConnector::from(Arc::new(client_config(mode, credentials)?));

    match connector.connect(name, socket).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(std::io::Error::other(add_tls_advice(&error.to_string(), mode)).into()),
    }
}

/// Builds the TLS settings. The standard verifier of rustls checks both the certificate and the host name, so the
/// weaker values of `sslmode` need a custom [`Verifier`].
fn client_config(mode: PgSslMode, credentials: &Credentials) -> Result<ClientConfig> {
    let provider = outbox_tls::provider();
    let roots = trusted_roots(mode, credentials)?;
    let verifier = Verifier { mode, roots, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(tls_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));

    match credentials.pem.identity().map_err(tls_error)? {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).map_err(tls_error),
        None => Ok(builder.with_no_client_auth()),
    }
}

/// Loads the CA certificates, if `mode` verifies the server's certificate.
fn trusted_roots(mode: PgSslMode, credentials: &Credentials) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    if !matches!(mode, PgSslMode::VerifyCa | PgSslMode::VerifyFull) {
        return Ok(roots);
    }

    // As in libpq, a CA file replaces the system trust store.
    let certificates = match credentials.pem.roots().map_err(tls_error)? {
        Some(certificates) => certificates,
        None => outbox_tls::system_certificates(),
    };
    roots.add_parsable_certificates(certificates);
    Ok(roots)
}

fn tls_error(problem: impl Display) -> CaptureError {
    CaptureError::refused(format!("replication connection: TLS: {problem}"))
}

/// Verifies the server's certificate as far as `sslmode` requires.
///
/// The modes that verify nothing occur only for a local server. For a remote one, `db::connect::target` has already
/// raised `allow`, `prefer` and `require` to `verify-full`.
#[derive(Debug)]
struct Verifier {
    mode: PgSslMode,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if matches!(self.mode, PgSslMode::VerifyCa | PgSslMode::VerifyFull) {
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
            if matches!(self.mode, PgSslMode::VerifyFull) {
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use outbox_fixtures::certificates::{Authority, Validity};
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn sslmode_determines_whether_ca_and_host_name_are_verified() {
        let (trusted, unknown) = (Authority::new(), Authority::new());
        let certificates = [(&trusted, "db"), (&trusted, "other"), (&unknown, "db")].map(|(authority, host)| {
            CertificateDer::from_pem_slice(authority.issue(host, Validity::Valid).cert_pem.as_bytes()).unwrap()
        });
        for (mode, expected) in [
            (PgSslMode::VerifyFull, [true, false, false]),
            (PgSslMode::VerifyCa, [true, true, false]),
            (PgSslMode::Require, [true, true, true]),
        ] {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(outbox_tls::certificates(trusted.pem().as_bytes()).unwrap());
            let algorithms = outbox_tls::provider().signature_verification_algorithms;
            let (verifier, name) = (Verifier { mode, roots, algorithms }, "db".try_into().unwrap());
            let accepts =
                |certificate| verifier.verify_server_cert(certificate, &[], &name, &[], UnixTime::now()).is_ok();
            assert_eq!(certificates.each_ref().map(accepts), expected, "{mode:?}");
        }
    }
}
