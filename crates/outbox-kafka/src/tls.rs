//! Builds the client's TLS configuration and explains connections that close right after the handshake.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use krafka::KrafkaError;
use krafka::auth::{TlsConfig, TlsIdentity};
use outbox_core::PublishError;

use crate::config::KafkaConfig;
use crate::error::unavailable;

/// The interval at which certificate and CA files are reloaded. Reloading cannot wait for an error: a broker's
/// rejection of an outdated certificate looks like a lost connection, which does not make the publisher open a new
/// session.
pub(crate) const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Trusts the system's CA certificates and `ca_file`. The files are read when the client connects and reloads.
pub(crate) fn tls_config(config: &KafkaConfig) -> TlsConfig {
    let mut tls = TlsConfig::new().with_native_roots();
    if let Some(file) = &config.ca_file {
        tls = match outbox_tls::read_if_marked(file) {
            Some(pem) => tls.with_ca_cert_pem(pem),
            // Nothing is lost, because validation has rejected paths that are not UTF-8.
            None => tls.with_ca_cert(file.to_string_lossy().into_owned()),
        };
    }
    if let (Some(cert), Some(key)) = (config.cert_file.clone(), config.key_file.clone()) {
        tls = tls.with_client_identity_provider(move || read_identity(cert.clone(), key.clone()));
    }
    tls
}

async fn read_identity(cert: PathBuf, key: PathBuf) -> krafka::Result<TlsIdentity> {
    let read = move || io::Result::Ok(TlsIdentity::from_pem(outbox_tls::read(&cert)?, outbox_tls::read(&key)?));
    let identity = tokio::task::spawn_blocking(read).await.unwrap_or_else(|error| Err(error.into()));
    identity.map_err(|error| KrafkaError::config(error.to_string()))
}

/// Suggests checking the client certificate when a TLS connection closes without an explanation.
///
/// Under TLS 1.3, a broker rejects a client certificate only after the handshake. Its alert races with the client's
/// first request, so the client library may report only a closed connection.
pub(crate) fn with_client_certificate_hint(error: PublishError, config: &KafkaConfig) -> PublishError {
    if config.uses_tls() && error.report().ends_with("connection closed") {
        let detail = "no connection to kafka: closed right after the TLS handshake; the client certificate may be \
                      missing or rejected";
        return unavailable(detail).with_source(error);
    }

    error
}
