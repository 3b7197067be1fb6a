//! Builds the TLS configuration. lapin's own would install a process-wide crypto provider on the first connection.

use std::io;

use lapin::tcp::RustlsConnector;
use outbox_tls::rustls;

use crate::config::RabbitMqConfig;

/// Reloads the TLS files, so that each connection uses the current certificates.
pub(crate) async fn connector(config: &RabbitMqConfig) -> io::Result<RustlsConnector> {
    let identity = match (&config.cert_file, &config.key_file) {
        (Some(cert), Some(key)) => Some((cert.clone(), key.clone())),
        _ => None,
    };
    let files = outbox_tls::Files { ca: config.ca_file.clone(), identity };

    let client_config = tokio::task::spawn_blocking(move || files.load()).await??;
    Ok(client_config.into())
}

/// Adds a hint to handshake errors that suggest a non-TLS port. A plain AMQP listener responds to a TLS handshake with
/// its protocol header and closes the connection.
pub(crate) fn explain_handshake(error: io::Error) -> io::Error {
    let tls_error = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let cause = match (tls_error, error.kind()) {
        (Some(rustls::Error::InvalidMessage(_)), _) => "the peer does not speak TLS",
        (_, io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof) => {
            "the peer does not speak TLS or is shutting down"
        }
        _ => return error,
    };

    io::Error::new(error.kind(), format!("{cause} (amqps:// needs the TLS port, usually 5671): {error}"))
}
