//! Gives the publisher its session, which is opened on first use, and replaced once an error has broken it.

mod connector;
mod offsets;
mod producers;
mod session;
mod topics;
mod upkeep;
mod verifier;

use std::sync::Arc;
use std::time::Instant;

use krafka::Kafka;
use krafka::auth::AuthConfig;
use outbox_core::PublishError;
use tokio::sync::Mutex;

pub(crate) use self::connector::Connector;
#[cfg(feature = "subscriber")]
pub(crate) use self::connector::known_addresses;
pub(crate) use self::producers::{KeyHash, ProducerKind, max_batch_bytes};
use self::session::NO_CONNECTION;
pub(crate) use self::session::{QUOTA_EXCEEDED, Session, with_timeout};
pub(crate) use self::verifier::{TopicVerifier, cached_partition_count};
use crate::config::KafkaConfig;
use crate::error::closed;
use crate::ordered::limits::Limits;
use crate::tls::with_client_certificate_hint;

/// Holds the current session and opens a new one when necessary.
pub(crate) struct ConnectionManager {
    /// The client that the application supplied, if any. The publisher uses that client's connections but does not own
    /// them; it owns only the producers that it creates.
    client: Option<Kafka>,
    connector: Arc<Connector>,
    /// The size limits of topics, which the current session refreshes.
    pub(crate) limits: Arc<Limits>,
    state: Mutex<ManagerState>,
}

impl ConnectionManager {
    /// Creates a manager that connects its own clients.
    pub(crate) fn new(msk_iam: Option<AuthConfig>) -> Self {
        Self {
            client: None,
            connector: Arc::new(Connector::new(msk_iam)),
            limits: Arc::default(),
            state: Mutex::default(),
        }
    }

    pub(crate) fn from_client(client: Kafka) -> Self {
        Self { client: Some(client), ..Self::new(None) }
    }

    /// Returns the current session, connecting if necessary. Concurrent callers share one connection attempt.
    pub(crate) async fn session(&self, config: &KafkaConfig) -> Result<Arc<Session>, PublishError> {
        let requested_at = Instant::now();
        let mut state = self.state.lock().await;
        if state.closed {
            return Err(closed());
        }

        if let Some(session) = &state.session
            && !session.is_broken()
        {
            return Ok(Arc::clone(session));
        }

        if let Some(broken) = state.session.take() {
            // Closing must not delay the replacement. Records in flight have until `limit` to complete.
            let limit = config.confirm_timeout;
            tokio::spawn(async move { broken.close(limit).await });
        }

        // If another caller's attempt failed while this one waited for the lock, return that error. Otherwise each
        // waiting caller would repeat the attempt in turn.
        if let Some(attempt) = &state.last_failure
            && attempt.failed_at >= requested_at
        {
            return Err(attempt.error.clone());
        }

        match self.open(config).await {
            Ok(session) => {
                let session = Arc::new(session);
                upkeep::start(&session, Arc::clone(&self.limits), Arc::clone(&self.connector), config);
                state.session = Some(Arc::clone(&session));
                state.last_failure = None;
                tracing::info!(brokers = %config.brokers.join(","), "connected to kafka");
                Ok(session)
            }
            Err(error) => {
                state.last_failure = Some(FailedAttempt { failed_at: Instant::now(), error: error.clone() });
                Err(error)
            }
        }
    }

    /// Connects the client and then opens its session, within twice `connect_timeout` in total.
    async fn open(&self, config: &KafkaConfig) -> Result<Session, PublishError> {
        let limit = config.connect_timeout * 2;
        let started = Instant::now();
        let kafka = with_timeout(self.client(config), limit, NO_CONNECTION)
            .await
            .map_err(|error| with_client_certificate_hint(error, config))?;

        // By default, `limit` and the relay's timeout for a health check are both 10 s. If the relay's expired first,
        // the operator would see that timeout instead of the connection error. So give this step at most three quarters
        // of `limit`.
        let remaining = limit.saturating_sub(started.elapsed());
        Session::open(kafka, config, remaining.min(limit * 3 / 4)).await
    }

    async fn client(&self, config: &KafkaConfig) -> krafka::Result<Kafka> {
        match &self.client {
            Some(client) => Ok(client.clone()),
            None => self.connector.connect(config, None).await,
        }
    }

    /// Closes the session and prevents new ones from being opened.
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

#[derive(Default)]
struct ManagerState {
    session: Option<Arc<Session>>,
    last_failure: Option<FailedAttempt>,
    closed: bool,
}

/// A failed connection attempt. Callers that waited for it get the same error.
struct FailedAttempt {
    failed_at: Instant,
    error: PublishError,
}
