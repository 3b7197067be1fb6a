//! Holds one session at a time. The session is opened on demand and replaced after a fatal error.

mod producers;
mod session;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krafka::Kafka;
use krafka::auth::AuthConfig;
use outbox_core::PublishError;
use tokio::sync::Mutex;

pub(crate) use self::producers::{KeyHash, ProducerKind, max_batch_bytes};
use self::session::NO_CONNECTION;
pub(crate) use self::session::{QUOTA_EXCEEDED, Session, with_timeout};
use crate::auth::security;
use crate::config::{KafkaConfig, split_scheme};
use crate::error::closed;
use crate::tls::{TLS_RELOAD_INTERVAL, with_client_certificate_hint};

/// How to get a session, and the one there is.
pub(crate) struct ConnectionManager {
    /// Present when the user brought a client: its connections are used, and only its producers are ours.
    client: Option<Kafka>,
    /// Holds the caller's AWS credentials provider.
    msk_iam: Option<AuthConfig>,
    state: Mutex<ManagerState>,
}

#[derive(Default)]
struct ManagerState {
    session: Option<Arc<Session>>,
    /// When the last attempt failed, and how: for those who waited for it meanwhile.
    failed: Option<(Instant, PublishError)>,
    closed: bool,
}

impl ConnectionManager {
    pub(crate) fn new(client: Option<Kafka>, msk_iam: Option<AuthConfig>) -> Self {
        Self { client, msk_iam, state: Mutex::default() }
    }

    /// The live session, or a new one. Never two attempts at once; who waits for a failing one shares its failure.
    pub(crate) async fn session(&self, config: &KafkaConfig) -> Result<Arc<Session>, PublishError> {
        let requested_at = Instant::now();
        let mut state = self.state.lock().await;
        if state.closed {
            return Err(closed());
        }
        match state.session.take() {
            Some(session) if !session.is_broken() => {
                state.session = Some(Arc::clone(&session));
                return Ok(session);
            }
            Some(broken) => close_in_background(broken, config.confirm_timeout),
            None => {}
        }
        if let Some((at, error)) = &state.failed
            && *at >= requested_at
        {
            return Err(error.clone());
        }
        match self.open(config).await {
            Ok(session) => {
                let session = Arc::new(session);
                state.session = Some(Arc::clone(&session));
                state.failed = None;
                tracing::info!(brokers = %config.brokers.join(","), "connected to kafka");
                Ok(session)
            }
            Err(error) => {
                state.failed = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    async fn open(&self, config: &KafkaConfig) -> Result<Session, PublishError> {
        let (limit, started) = (config.connect_timeout * 2, Instant::now());
        let kafka = with_timeout(self.client(config), limit, NO_CONNECTION)
            .await
            .map_err(|error| with_client_certificate_hint(error, config))?;
        let remaining = limit.saturating_sub(started.elapsed());
        // Ends before the relay's probe timeout, which equals `limit` by default and would hide the cause.
        Session::open(kafka, config, remaining.min(limit * 3 / 4)).await
    }

    async fn client(&self, config: &KafkaConfig) -> krafka::Result<Kafka> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let brokers: Vec<&str> = config.brokers.iter().map(|broker| split_scheme(broker).1).collect();
        Kafka::builder(brokers.join(","))
            .client_id(&config.client_id)
            .security(security(config, self.msk_iam.as_ref())?)
            .connect_timeout(config.connect_timeout)
            .request_timeout(config.confirm_timeout)
            .tls_reload_interval(config.tls.then_some(TLS_RELOAD_INTERVAL))
            .connect()
            .await
    }

    /// Ends the session for good.
    pub(crate) async fn close(&self, config: &KafkaConfig) {
        let session = {
            let mut state = self.state.lock().await;
            state.closed = true;
            state.session.take()
        };
        if let Some(session) = session {
            session.close(config.connect_timeout).await;
        }
    }
}

impl fmt::Debug for ConnectionManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionManager").field("own_client", &self.client.is_some()).finish_non_exhaustive()
    }
}

/// Lets a spent session answer what it still holds, beside whoever replaces it.
fn close_in_background(session: Arc<Session>, limit: Duration) {
    tokio::spawn(async move { session.close(limit).await });
}
