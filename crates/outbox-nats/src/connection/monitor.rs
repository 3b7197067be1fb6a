//! Tracks disconnections and asynchronous server errors, and fails the pending replies that they affect.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use async_nats::{ClientError, Event, ServerError};

use super::pending::Waiting;
use crate::batch;
use crate::error::{Denial, denial};

/// What is known about a connection beside its state. Fed by the client's events; of a client that the user brought
/// there are none.
#[derive(Debug, Default)]
pub(super) struct Watch {
    pub(super) waiting: Arc<Waiting>,
    /// The client has given up, or we have.
    ended: AtomicBool,
    /// The server does not deliver answers on this connection.
    answers_denied: AtomicBool,
    /// The same for the replies to batches, whose subjects have more tokens.
    batch_replies_denied: AtomicBool,
    /// The server's last words, to explain a loss.
    last_words: Mutex<Option<String>>,
}

impl Watch {
    /// Takes one event of the client.
    pub(super) fn event(&self, event: &Event) {
        match event {
            // What was in flight on the old connection gets no answer on the next one.
            Event::Disconnected => self.waiting.lose_all(),
            Event::Closed | Event::ClientError(ClientError::MaxReconnects) => self.end(),
            Event::ServerError(ServerError::Other(words)) => match denial(words) {
                Some(Denial::Publish(subject)) => self.waiting.deny(subject, words),
                Some(Denial::Subscription(subject)) if subject.ends_with(batch::SUFFIX) => {
                    self.batch_replies_denied.store(true, Ordering::Relaxed);
                    self.waiting.deny_batches();
                }
                Some(Denial::Subscription(_)) => {
                    // The subscription stays refused on this connection, whatever is granted later.
                    self.say(words);
                    self.answers_denied.store(true, Ordering::Relaxed);
                    self.waiting.deny_answers(words);
                    self.ended.store(true, Ordering::Relaxed);
                }
                None => self.say(words),
            },
            Event::ServerError(ServerError::AuthorizationViolation) => self.say("authorization violation"),
            _ => {}
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    pub(super) fn are_replies_denied(&self) -> bool {
        self.answers_denied.load(Ordering::Relaxed)
    }

    pub(super) fn are_batch_replies_denied(&self) -> bool {
        self.batch_replies_denied.load(Ordering::Relaxed)
    }

    pub(super) fn end(&self) {
        self.ended.store(true, Ordering::Relaxed);
        self.waiting.lose_all();
    }

    fn say(&self, words: &str) {
        *self.last_words.lock().unwrap_or_else(PoisonError::into_inner) = Some(words.to_owned());
    }

    pub(super) fn last_words(&self) -> Option<String> {
        self.last_words.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
