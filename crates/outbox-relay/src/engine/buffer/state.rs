//! The states of a key. Each says what the key's head waits for.
//!
//! These are the usual moves:
//!
//! ```text
//! New ──▶ Ready, Failed or CrashSuspect
//! Ready ── taken ──▶ InFlight ── all events have returned ──▶ Ready, Failed, Delayed or a suspect
//! Ready ── the topic cannot take the head ──▶ TopicPaused, TopicBusy or TopicSlow ── woken ──▶ Ready
//! Failed ── released ──▶ Ready
//! Delayed ── due ──▶ Ready
//! ConnectionSuspect, CrashSuspect ── taken alone ──▶ InFlight
//! ```

use std::sync::Arc;

use tokio::time::Instant;

use super::crash_suspects::CrashSuspects;
use crate::engine::event::Event;

/// What a key's head is waiting for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::engine) enum State {
    /// The key has just got its first event, and is about to get one of the other states.
    New,
    /// The head may be published now.
    Ready,
    /// An earlier event of the key is being published, or its failure is being stored.
    InFlight,
    /// The head has a stored failure, and waits until `Retries` releases it.
    Failed,
    /// The head waits until this time, which is soon and is not stored.
    Delayed(Instant),
    /// The head's topic is paused, or is treated as paused because it has stopped responding to its requests.
    TopicPaused(Arc<str>),
    /// The head's topic has reached its limit of concurrent requests, and one of them should end soon.
    TopicBusy(Arc<str>),
    /// The head's topic has reached that limit, and its requests take long. This state is used only for consumers,
    /// where each topic is the handler of one event type.
    TopicSlow(Arc<str>),
    /// The head keeps losing its acknowledgement, so it may be breaking the connection. It waits to be published alone.
    ConnectionSuspect,
    /// The head may be crashing the relay, and waits to be published alone. After repeated crashes, all events of a
    /// bucket are suspected, so such keys can be the route's whole backlog. They are not stuck.
    CrashSuspect,
}

impl State {
    /// Whether the head may wait for long.
    pub(super) fn is_stuck(&self) -> bool {
        matches!(
            self,
            Self::Failed | Self::Delayed(_) | Self::TopicPaused(_) | Self::TopicSlow(_) | Self::ConnectionSuspect
        )
    }

    /// The state that follows this one, for a key whose head is not held for a retry, and that has nothing in flight.
    pub(super) fn next(&self, head: &Event, crash_suspects: &CrashSuspects, now: Instant) -> Self {
        if let Some(due) = head.not_before
            && due > now
        {
            return Self::Delayed(due);
        }

        // A key that waits for its topic goes on waiting until the buffer wakes it.
        if matches!(self, Self::TopicPaused(_) | Self::TopicBusy(_) | Self::TopicSlow(_)) {
            return self.clone();
        }

        // A crash suspect is sent alone too, so an event that is suspected of both is treated as a crash suspect.
        if head.suspicion.is_connection_suspect() && !crash_suspects.contains(head) {
            return Self::ConnectionSuspect;
        }

        Self::after_wait(head, crash_suspects, now)
    }

    /// The state of a key whose wait is over. It is ready, unless its head may be crashing the relay.
    pub(super) fn after_wait(head: &Event, crash_suspects: &CrashSuspects, now: Instant) -> Self {
        if let Some(until) = crash_suspects.delayed_until(head, now) {
            Self::Delayed(until)
        } else if crash_suspects.contains(head) {
            Self::CrashSuspect
        } else {
            Self::Ready
        }
    }
}
