//! Caches the TLS configuration and records whether the server requested a client certificate.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outbox_tls::Files;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_rustls::rustls::client::ResolvesClientCert;
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{ClientConfig, SignatureScheme};

/// How long the loaded TLS files are cached. Renewed certificates take effect within a minute, and a burst of
/// connections reads the files only once.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Loads the TLS files on demand, so that creating a publisher needs no I/O.
pub(crate) struct TlsLoader {
    files: Files,
    cached: Mutex<Option<Cached>>,
}

impl TlsLoader {
    pub(crate) fn new(files: Files) -> Self {
        Self { files, cached: Mutex::default() }
    }

    /// Returns the cached configuration, reloading it if it is older than [`RELOAD_INTERVAL`].
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, naming the file, or if there are no CA certificates.
    pub(crate) async fn get(&self) -> io::Result<Tls> {
        let mut cached = self.cached.lock().await;
        if let Some(Cached { tls, loaded_at }) = &*cached
            && loaded_at.elapsed() < RELOAD_INTERVAL
        {
            return Ok(tls.clone());
        }

        let files = self.files.clone();
        let tls = tokio::task::spawn_blocking(move || load(&files)).await.map_err(io::Error::other)??;
        *cached = Some(Cached { tls: tls.clone(), loaded_at: Instant::now() });
        Ok(tls)
    }
}

/// A loaded TLS client configuration.
#[derive(Clone)]
pub(crate) struct Tls {
    pub(crate) config: Arc<ClientConfig>,
    /// Whether the server has requested a client certificate in any handshake with this configuration.
    pub(crate) client_cert_requested: Arc<AtomicBool>,
}

struct Cached {
    tls: Tls,
    loaded_at: Instant,
}

fn load(files: &Files) -> io::Result<Tls> {
    let mut config = files.load()?;

    let client_cert_requested = Arc::default();
    config.client_auth_cert_resolver = Arc::new(RecordingResolver {
        inner: config.client_auth_cert_resolver,
        client_cert_requested: Arc::clone(&client_cert_requested),
    });

    Ok(Tls { config: Arc::new(config), client_cert_requested })
}

/// Records that the server requested a client certificate.
#[derive(Debug)]
struct RecordingResolver {
    inner: Arc<dyn ResolvesClientCert>,
    client_cert_requested: Arc<AtomicBool>,
}

impl ResolvesClientCert for RecordingResolver {
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.client_cert_requested.store(true, Ordering::Relaxed);
        self.inner.resolve(issuers, schemes)
    }

    fn has_certs(&self) -> bool {
        self.inner.has_certs()
    }
}
