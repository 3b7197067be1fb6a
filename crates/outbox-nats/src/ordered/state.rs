//! Remembers, from one publish call to the next, which events may be batched.
//!
//! A batch silently skips a message whose ID the stream has seen, even if that message was never stored. An event is
//! therefore batched only if it cannot have been sent before, and if its stream accepts batches.

use std::borrow::Cow;

use outbox_core::Envelope;
use tokio::time::Instant;

use super::aggregates::BatchableAggregates;
use super::safety::Safety;
use super::streams::{BatchStreams, SubjectSupport};
use super::unacknowledged::UnacknowledgedEvents;
use crate::connection::Session;
use crate::transmit::SendResult;

/// Tracks, across calls, which aggregates and subjects may be batched.
#[derive(Debug, Default)]
pub(crate) struct BatchState {
    /// Which subjects go to a stream that accepts batches.
    pub(super) batch_streams: BatchStreams,
    /// The aggregates whose latest event was just stored as a new message.
    pub(super) aggregates: BatchableAggregates,
    /// The events that a batch has sent without getting an acknowledgement.
    pub(super) unacknowledged: UnacknowledgedEvents,
    /// Whether the publisher would notice that a stream has a new leader.
    pub(super) safety: Safety,
}

impl BatchState {
    /// Whether the event may be sent in a batch. The subject is rendered only if the other conditions hold.
    pub(crate) fn can_batch<'a>(&self, event: &Envelope, subject: impl FnOnce() -> Cow<'a, str>) -> bool {
        !self.batch_streams.are_unsupported()
            && self.aggregates.last_sent_at(event).is_some()
            && !self.unacknowledged.contains(event)
            && self.batch_streams.get(&subject()) != SubjectSupport::Unsupported
    }

    /// Makes the events' aggregates ineligible for batching until their results are known.
    pub(crate) fn suspend_batching(&self, events: &[Envelope]) {
        self.aggregates.remove(events);
    }

    /// Keeps these events out of batches until they are acknowledged.
    pub(super) fn exclude_from_later_batches<'a>(&self, events: impl Iterator<Item = &'a Envelope>) {
        self.unacknowledged.insert(events);
    }

    /// Makes an aggregate eligible for batching if the stream stored all of its events in this call and reported none
    /// as a duplicate, and the session would notice an election.
    pub(crate) fn record_results(
        &self,
        session: &Session,
        events: &[Envelope],
        results: &[(usize, SendResult)],
        started: Instant,
    ) {
        self.unacknowledged.remove(events_where(events, results, SendResult::is_acknowledged));

        if self.batch_streams.are_unsupported() || !self.safety.sees_elections(session) {
            return;
        }

        // Remove last, so that an aggregate with both kinds of result ends up ineligible.
        self.aggregates.insert(events_where(events, results, SendResult::is_stored_as_new), started.into_std());
        self.aggregates.remove(events_where(events, results, |result| !result.is_stored_as_new()));
    }
}

/// Returns the events whose results meet a condition. Each result comes with the index of its event.
fn events_where<'a>(
    events: &'a [Envelope],
    results: &[(usize, SendResult)],
    condition: impl Fn(&SendResult) -> bool,
) -> impl Iterator<Item = &'a Envelope> {
    results.iter().filter(move |(_, result)| condition(result)).map(move |(index, _)| &events[*index])
}
