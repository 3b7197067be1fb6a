//! Gives the publisher its session, which is opened on first use, and again after the connection is lost.

mod address_history;
mod frames;
pub(crate) mod nodes;
mod properties;
mod session;
pub(crate) mod socket;
mod stream;
mod traffic;

use std::sync::Arc;

use lapin::Connection;
use lapin::uri::AMQPUri;
use outbox_core::{ErrorKind, PublishError};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use self::nodes::Nodes;
use self::session::Ownership;
pub(crate) use self::session::{CallerUnsentMessages, Session};
use crate::config::RabbitMqConfig;
use crate::error::{Fault, Stage, classify_request};

/// Holds the current session and reconnects when it is lost.
pub(crate) struct ConnectionManager {
    state: Mutex<ManagerState>,
}

impl ConnectionManager {
    pub(crate) fn new(uris: Vec<AMQPUri>) -> Self {
        Self { state: Mutex::new(ManagerState { nodes: Nodes::new(uris), ..ManagerState::default() }) }
    }

    pub(crate) fn from_connection(connection: Connection) -> Self {
        let session = Session::new(connection, Ownership::Supplied);
        Self { state: Mutex::new(ManagerState { session: Some(Arc::new(session)), ..ManagerState::default() }) }
    }

    /// Returns the current session, connecting if necessary. Concurrent callers share one connection attempt.
    pub(crate) async fn session(&self, config: &RabbitMqConfig) -> Result<Arc<Session>, PublishError> {
        let requested_at = Instant::now();
        let Ok(mut state) = timeout(config.connect_timeout, self.state.lock()).await else {
            return Err(unavailable("another attempt to connect to rabbitmq is still in progress"));
        };

        if let Some(session) = &state.session
            && session.is_alive()
        {
            return Ok(Arc::clone(session));
        }

        if state.nodes.is_empty() {
            return Err(unavailable("the supplied connection is closed and cannot be reopened by the publisher"));
        }

        // If another caller's attempt failed while this one waited for the lock, return that error. Otherwise each
        // waiting caller would repeat the attempt in turn.
        if let Some(failed) = &state.last_failure
            && failed.at >= requested_at
        {
            return Err(failed.error.clone());
        }

        state.session = None;
        match state.nodes.connect(config).await {
            Ok((connection, socket)) => {
                let session = Arc::new(Session::new(connection, Ownership::Owned { _socket_guard: socket }));
                state.session = Some(Arc::clone(&session));
                state.last_failure = None;
                Ok(session)
            }
            Err(error) => {
                state.last_failure = Some(FailedAttempt { at: Instant::now(), error: error.clone() });
                Err(error)
            }
        }
    }

    /// Closes the current session, if any.
    pub(crate) async fn close(&self, config: &RabbitMqConfig) {
        let session = match timeout(config.connect_timeout, self.state.lock()).await {
            Ok(mut state) => state.session.take(),
            Err(_) => None, // still connecting; that attempt is dropped with its caller
        };

        if let Some(session) = session {
            session.close(config).await;
        }
    }
}

#[derive(Default)]
struct ManagerState {
    session: Option<Arc<Session>>,
    /// The last failed attempt, whose error is shared with the callers that waited for it.
    last_failure: Option<FailedAttempt>,
    /// Empty if the application supplied the connection.
    nodes: Nodes,
}

struct FailedAttempt {
    at: Instant,
    error: PublishError,
}

pub(crate) fn unavailable(detail: &str) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, detail)
}

/// The error for events that are not sent because the broker is blocking publishers.
pub(crate) fn blocked() -> PublishError {
    let kind = classify_request(Fault::Blocked, Stage::Opening);
    PublishError::new(kind, "rabbitmq is blocking publishers (memory or disk alarm)")
}
