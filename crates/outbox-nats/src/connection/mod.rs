//! Holds one `Session` at a time, opened on demand. A session is a connected client with its reply inbox.
//!
//! The client makes a few immediate reconnection attempts, which restore a dropped connection within milliseconds. If
//! they fail, the client closes and the next call opens a new session. This reloads credentials and certificates,
//! exposes the cause of the failure, and prevents messages buffered for a dead connection from being sent hours later.

mod connect;
mod elections;
mod inbox;
mod monitor;
mod pending;
mod session;

use std::sync::Arc;
use std::time::Instant;

use async_nats::Client;
use outbox_core::PublishError;
use tokio::sync::Mutex;
use tokio::time::timeout;

pub(crate) use self::pending::{Expected, NoReply, Reply, Waiter};
pub(crate) use self::session::Session;
use crate::config::{ConnectParams, NatsConfig};
use crate::error::unavailable;

/// Holds the current session and opens a new one when necessary.
pub(crate) struct ConnectionManager {
    origin: ClientOrigin,
    state: Mutex<ManagerState>,
}

enum ClientOrigin {
    /// Each session gets a new client, which connects with these parameters.
    Own(ConnectParams),
    /// The application supplied this client, and the publisher cannot open another connection.
    Supplied(Client),
}

#[derive(Default)]
struct ManagerState {
    session: Option<Arc<Session>>,
    /// Set if the last connection attempt failed. Callers that waited for it get the same error.
    failure: Option<Failure>,
}

struct Failure {
    at: Instant,
    error: PublishError,
}

impl ConnectionManager {
    pub(crate) fn new(params: ConnectParams) -> Self {
        Self { origin: ClientOrigin::Own(params), state: Mutex::default() }
    }

    pub(crate) fn from_client(client: Client) -> Self {
        Self { origin: ClientOrigin::Supplied(client), state: Mutex::default() }
    }

    /// Returns the current session, connecting if necessary. Concurrent callers share one connection attempt.
    pub(crate) async fn session(&self, config: &NatsConfig) -> Result<Arc<Session>, PublishError> {
        let requested_at = Instant::now();
        let Ok(mut state) = timeout(config.connect_timeout, self.state.lock()).await else {
            return Err(unavailable("another attempt to connect to nats is still in progress"));
        };

        // If another caller's attempt failed while this one waited for the lock, share its error instead of retrying.
        if let Some(failure) = &state.failure
            && failure.at >= requested_at
        {
            return Err(failure.error.clone());
        }

        let outcome = self.reuse_or_open(&mut state, config).await;
        state.failure = match &outcome {
            Ok(_) => None,
            Err(error) => Some(Failure { at: Instant::now(), error: error.clone() }),
        };
        outcome
    }

    async fn reuse_or_open(&self, state: &mut ManagerState, config: &NatsConfig) -> Result<Arc<Session>, PublishError> {
        if let Some(session) = &state.session
            && session.is_alive()
            && !session.is_outdated()
        {
            if session.wait_until_connected(config.connect_timeout).await {
                return Ok(Arc::clone(session));
            }
            // A session that has ended during the wait is replaced at once.
            if session.is_alive() {
                return Err(self.on_reconnect_timeout(session, config));
            }
        }

        state.session = None;
        let session = match &self.origin {
            ClientOrigin::Own(params) => connect::open(params, config).await?,
            ClientOrigin::Supplied(client) => connect::open_with_client(client.clone(), config).await?,
        };

        let session = Arc::new(session);
        state.session = Some(Arc::clone(&session));
        Ok(session)
    }

    /// Handles a client that did not reconnect in time, and returns the error for the caller.
    fn on_reconnect_timeout(&self, session: &Session, config: &NatsConfig) -> PublishError {
        // End the session so that the next call opens a new one. A supplied client keeps reconnecting by itself.
        if matches!(self.origin, ClientOrigin::Own(_)) {
            session.abandon();
        }

        let waited = config.connect_timeout;
        let cause = session.server_error_suffix();
        unavailable(&format!("no connection to nats for {waited:?} (connect_timeout){cause}"))
    }

    /// Drops the current session, if any. A client that the application supplied stays open.
    pub(crate) async fn close(&self, config: &NatsConfig) {
        // If waiting for the lock times out, another call is still connecting. Its session can be left alone, because a
        // closed publisher accepts no further calls.
        let Ok(mut state) = timeout(config.connect_timeout, self.state.lock()).await else { return };
        if let Some(session) = state.session.take() {
            session.abandon();
        }
    }
}
