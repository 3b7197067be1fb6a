//! Tracks disconnections and asynchronous server errors, and fails the pending replies that they affect.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use async_nats::{ClientError, Event, ServerError};

use super::pending::PendingReplies;
use crate::batch;
use crate::error::{Denial, parse_denial};

/// What is known about a connection beside its state. Fed by the client's events; of a client that the user brought
/// there are none.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    pub(super) pending: Arc<PendingReplies>,
    /// The client has given up, or we have.
    ended: AtomicBool,
    /// The server does not deliver answers on this connection.
    replies_denied: AtomicBool,
    /// The same for the replies to batches, whose subjects have more tokens.
    batch_replies_denied: AtomicBool,
    /// The server's last words, to explain a loss.
    last_server_error: Mutex<Option<String>>,
}

impl Monitor {
    /// Takes one event of the client.
    pub(super) fn on_event(&self, event: &Event) {
        match event {
            // What was in flight on the old connection gets no answer on the next one.
            Event::Disconnected => self.pending.fail_all(),
            Event::Closed | Event::ClientError(ClientError::MaxReconnects) => self.end(),
            Event::ServerError(ServerError::Other(server_error)) => match parse_denial(server_error) {
                Some(Denial::Publish(subject)) => self.pending.deny_publish(subject, server_error),
                Some(Denial::Subscription(subject)) if subject.ends_with(batch::SUFFIX) => {
                    self.batch_replies_denied.store(true, Ordering::Relaxed);
                    self.pending.deny_batches();
                }
                Some(Denial::Subscription(_)) => {
                    // The subscription stays refused on this connection, whatever is granted later.
                    self.record_error(server_error);
                    self.replies_denied.store(true, Ordering::Relaxed);
                    self.pending.deny_replies(server_error);
                    self.ended.store(true, Ordering::Relaxed);
                }
                None => self.record_error(server_error),
            },
            Event::ServerError(ServerError::AuthorizationViolation) => self.record_error("authorization violation"),
            _ => {}
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    pub(super) fn are_replies_denied(&self) -> bool {
        self.replies_denied.load(Ordering::Relaxed)
    }

    pub(super) fn are_batch_replies_denied(&self) -> bool {
        self.batch_replies_denied.load(Ordering::Relaxed)
    }

    pub(super) fn end(&self) {
        self.ended.store(true, Ordering::Relaxed);
        self.pending.fail_all();
    }

    fn record_error(&self, server_error: &str) {
        *self.last_server_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(server_error.to_owned());
    }

    pub(super) fn last_server_error(&self) -> Option<String> {
        self.last_server_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
