//! Tracks disconnections and asynchronous server errors, and fails the pending replies that they affect.
//!
//! The client library reports both as events, separately from the messages that they concern. The monitor records them,
//! and the session reads that record to decide whether it can send, and whether a stream may have a new leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use async_nats::{ClientError, Event, ServerError};
use parking_lot::Mutex;

use super::pending::PendingReplies;
use crate::batch;
use crate::error::{Denial, parse_denial};

/// The subjects that announce elections. The last token is the stream's name.
pub(super) const ADVISORIES: &str = "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.*";

/// Connection health derived from the client's events. A client that the application supplied provides no events.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    pub(super) pending: Arc<PendingReplies>,
    /// Set when the client has stopped reconnecting or the publisher has abandoned the session.
    ended: AtomicBool,
    /// Set when the server has denied the subscription to the reply inbox.
    replies_denied: AtomicBool,
    /// Set when the server has denied the subscription to batch replies. Their subjects have more tokens than those of
    /// ordinary replies, so permissions may allow only the latter.
    batch_replies_denied: AtomicBool,
    /// The most recent server error, which may explain a later failure.
    last_server_error: Mutex<Option<String>>,
    /// When a stream's leader last changed, or may have changed unnoticed.
    last_leader_change: Mutex<Option<Instant>>,
    /// Whether the client reports its events, without which a denial or a reconnect goes unnoticed.
    pub(super) reports_connection_events: bool,
    /// Set once the subscription to elections has been sent.
    watches_elections: AtomicBool,
    /// Set when the server has denied that subscription.
    elections_denied: AtomicBool,
}

impl Monitor {
    pub(super) fn with_events() -> Self {
        Self { reports_connection_events: true, ..Self::default() }
    }

    /// Handles a connection event from the client.
    pub(super) fn on_event(&self, event: &Event) {
        self.pending.count_client_event();

        match event {
            // Messages in flight on the old connection will not be acknowledged on the new one.
            // An election during the outage would go unnoticed, so assume that there was one.
            Event::Disconnected => {
                self.on_leader_change();
                self.pending.on_disconnect();
            }
            Event::Closed | Event::ClientError(ClientError::MaxReconnects) => self.end(),
            Event::ServerError(ServerError::Other(server_error)) => self.on_server_error(server_error),
            Event::ServerError(ServerError::AuthorizationViolation) => self.record_error("authorization violation"),
            _ => {}
        }
    }

    fn on_server_error(&self, server_error: &str) {
        match parse_denial(server_error) {
            Some(Denial::Publish(subject)) => {
                // A subscriber's requests go through the client library, where a denial looks like a timeout.
                let was_awaited = self.pending.on_publish_denied(subject, server_error);
                if !was_awaited && subject.starts_with("$JS.") {
                    self.record_error(server_error);
                }
            }
            Some(Denial::Subscription(subject)) if subject.ends_with(batch::SUFFIX) => {
                self.batch_replies_denied.store(true, Ordering::Relaxed);
                self.pending.on_batch_replies_denied();
            }
            Some(Denial::Subscription(ADVISORIES)) => {
                self.elections_denied.store(true, Ordering::Relaxed);
                tracing::info!(
                    subject = ADVISORIES,
                    "no permission to subscribe; a stream leader change can delay events by confirm_timeout"
                );
            }
            // Any other subscription is to the reply inbox.
            Some(Denial::Subscription(_)) => {
                self.record_error(server_error);
                self.replies_denied.store(true, Ordering::Relaxed);
                self.pending.on_replies_denied(server_error);

                // A denied subscription stays inactive even if permission is granted later, so end the session.
                self.ended.store(true, Ordering::Relaxed);
            }
            None => self.record_error(server_error),
        }
    }

    /// Records that a stream has a new leader as of now, or may have one.
    pub(super) fn on_leader_change(&self) {
        *self.last_leader_change.lock() = Some(Instant::now());
    }

    pub(super) fn last_leader_change(&self) -> Option<Instant> {
        *self.last_leader_change.lock()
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

    /// Makes the election task subscribe now. `pending` holds the signal, because the first acknowledgement that it
    /// delivers has the same effect.
    pub(super) fn request_election_watch(&self) {
        self.pending.request_election_watch();
    }

    pub(super) fn mark_watching_elections(&self) {
        self.watches_elections.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_watching_elections(&self) -> bool {
        self.watches_elections.load(Ordering::Relaxed)
    }

    pub(super) fn are_elections_denied(&self) -> bool {
        self.elections_denied.load(Ordering::Relaxed)
    }

    /// Marks the session as unusable, and fails all pending replies.
    pub(super) fn end(&self) {
        self.ended.store(true, Ordering::Relaxed);
        self.pending.on_disconnect();
    }

    fn record_error(&self, server_error: &str) {
        *self.last_server_error.lock() = Some(server_error.to_owned());
    }

    pub(super) fn last_server_error(&self) -> Option<String> {
        self.last_server_error.lock().clone()
    }
}
