//! Builds the client's TLS configuration and explains connections that close right after the handshake.

use std::path::Path;
use std::time::Duration;

use krafka::auth::TlsConfig;
use outbox_core::PublishError;

use crate::config::KafkaConfig;
use crate::error::unavailable;

/// The interval at which certificate and CA files are reloaded. Reloading cannot wait for an error: a broker's
/// rejection of an outdated certificate looks like a lost connection, which does not make the publisher open a new
/// session.
pub(crate) const TLS_RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Trusts the system's CA certificates and `ca_file`. The client reads the files when it connects.
pub(crate) fn tls_config(config: &KafkaConfig) -> TlsConfig {
    let mut tls = TlsConfig::new().with_native_roots();
    if let Some(file) = &config.ca_file {
        tls = tls.with_ca_cert(path_text(file));
    }
    if let (Some(cert), Some(key)) = (&config.cert_file, &config.key_file) {
        tls = tls.with_client_cert(path_text(cert), path_text(key));
    }
    tls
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

/// Converts a path for the client. Nothing is lost, because validation has rejected paths that are not UTF-8.
fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
