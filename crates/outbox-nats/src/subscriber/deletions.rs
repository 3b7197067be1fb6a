//! Notices messages that the stream has deleted before the subscriber could read them.
//!
//! A gap in the sequences does not prove that. The sequences of a consumer with subject filters have harmless gaps.
//! Only the stream's state can tell whether a gap was filtered out or deleted.

use std::ops::Range;
use std::time::Duration;

use outbox_core::{Deletion, Position, SubscribeError};
use tokio::time::Instant;

use super::api::Api;
use super::batch::{Batch, BatchKind};
use super::consumer::ConsumerInfo;
use super::observation::Observation;
use super::reread::SeqRange;
use super::retention::{FIRST_SEQ, ReadState};
use super::stream_lookup::StreamLookup;

/// For this long after it has run out of messages, a consumer counts as having kept up with the stream.
const KEPT_UP_WINDOW: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct DeletionDetector {
    is_filtered: bool,
    /// The stream sequence after the last batch that the application has stored.
    next_unread: Option<u64>,
    /// When the last batch was read, if the consumer had no further message.
    drained_at: Option<Instant>,
}

impl DeletionDetector {
    pub(super) fn adopt_filters(&mut self, consumer: &ConsumerInfo) {
        self.is_filtered = consumer.is_filtered();
    }

    pub(super) const fn forget_history(&mut self) {
        self.next_unread = None;
        self.drained_at = None;
    }

    pub(super) fn record_batch(&mut self, batch: &Batch) {
        self.drained_at = batch.drains_consumer().then(Instant::now);
    }

    /// Records that the application has stored all messages before `position`.
    pub(super) const fn mark_stored_until(&mut self, position: Position) {
        self.next_unread = Some(position.number());
    }

    /// Returns the consumer's pace as of the last batch that was recorded.
    fn pace(&self) -> Pace {
        match self.drained_at {
            Some(at) if at.elapsed() < KEPT_UP_WINDOW => Pace::KeptUp,
            _ => Pace::MayHaveLagged,
        }
    }

    /// Returns the pace up to the end of a new batch. The consumer has kept up only if it had done so before the batch,
    /// and has no message left now.
    pub(super) fn pace_including(&self, batch: &Batch) -> Pace {
        if batch.drains_consumer() { self.pace() } else { Pace::MayHaveLagged }
    }

    /// A filtered consumer that has kept up has read all messages of its own subjects. Whatever the stream deletes is
    /// then taken to be of other subjects.
    fn ignores_deletions(&self, pace: Pace) -> bool {
        self.is_filtered && pace == Pace::KeptUp
    }

    /// Looks for deleted messages before the first message of a batch that covers `range`.
    pub(super) async fn find_before_batch(
        &self,
        api: &Api<'_>,
        lookup: &mut StreamLookup,
        batch: &Batch,
        range: SeqRange,
        pace: Pace,
    ) -> Result<Option<Deletion>, SubscribeError> {
        if self.ignores_deletions(pace) {
            return Ok(None);
        }

        let gap = self.gap_before(batch, range);
        if gap.is_empty() {
            return Ok(None);
        }

        let Some(stream) = lookup.snapshot_if_permitted(api).await? else { return Ok(None) };
        if batch.kind == BatchKind::Rewind {
            return Ok(stream.deletion_in_rewind(gap.start, gap.end));
        }

        // The application has stored everything before the range, so all of that counts as acknowledged.
        let acknowledged_through = range.after;
        Ok(stream.unread_deletion_before(gap.end, self.read_state(acknowledged_through)))
    }

    /// Returns the sequences from the one that was expected next up to the batch's first message.
    fn gap_before(&self, batch: &Batch, range: SeqRange) -> Range<u64> {
        let expected_seq = match batch.kind {
            // A rewind has gone back to the start of the range.
            BatchKind::Rewind => range.after + 1,
            _ => self.next_unread.unwrap_or(FIRST_SEQ),
        };

        match batch.messages.first() {
            Some(first) => expected_seq..first.stream_seq,
            // A batch without messages has passed over its whole range.
            None => expected_seq..range.through + 1,
        }
    }

    /// Looks for messages that the stream has deleted after the last stored batch.
    pub(super) fn find_between_batches(&self, observation: &Observation) -> Option<Deletion> {
        let stream = observation.stream?;
        if self.ignores_deletions(self.pace()) {
            return None;
        }
        stream.unread_deletion(self.read_state(observation.floor()))
    }

    /// Describes how far the subscriber has read, so that a snapshot of the stream can tell what it has missed.
    const fn read_state(&self, acknowledged_through: u64) -> ReadState {
        ReadState { is_filtered: self.is_filtered, next_unread: self.next_unread, ack_floor: acknowledged_through }
    }
}

/// Whether a consumer has kept up with its stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    /// The consumer ran out of messages a moment ago.
    KeptUp,
    MayHaveLagged,
}
