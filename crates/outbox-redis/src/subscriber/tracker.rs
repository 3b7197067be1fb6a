//! Works out which entry IDs the subscriber has covered, and whether entries were lost before them.
//!
//! The application stores the range of IDs that each batch covers, so that it can notice lost entries. IDs are not
//! consecutive, so the range starts just after the batch's predecessor.
//!
//! A batch has no predecessor if the stream has trimmed its older entries. An entry that is trimmed unread is lost, and
//! is reported as a `Deletion`. `LossDetector` finds losses from the server's counters. Without those, a group that has
//! kept up with the stream is taken to have lost nothing.

use std::time::Duration;

use outbox_core::{Coverage, Span, SubscribeError};
use tokio::time::Instant;

use super::batch::{Batch, IdRange};
use super::entry::Entry;
use super::id::{EntryId, PARTITION};
use super::info::{GroupInfo, StreamInfo, end_of_stream};
use super::inspector::Inspector;
use super::predecessor::Predecessor;
use super::trimming::{LossDetector, Pace, possible_loss_before};

/// A group that ran out of new entries this recently counts as having kept up.
const KEPT_UP_WINDOW: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct CoverageTracker {
    loss_detector: LossDetector,
    /// The group's info from the last time that all of its deliveries were acknowledged.
    ///
    /// Reading new entries moves the group past any trimmed ones. To tell whether entries were trimmed before those
    /// that are unacknowledged now, the tracker therefore needs the info from before their delivery.
    info_when_all_acknowledged: Option<GroupInfo>,
    /// When the last read of new entries ended, if it returned all that there were.
    kept_up_at: Option<Instant>,
}

impl CoverageTracker {
    pub(super) fn remember_if_all_acknowledged(&mut self, group_info: Option<GroupInfo>) {
        if group_info.is_some_and(|info| info.pending == 0) {
            self.info_when_all_acknowledged = group_info;
        }
    }

    /// Returns the remembered info, if it dates from before the delivery of the entry `id`.
    pub(super) fn group_info_before_delivery_of(&self, id: EntryId) -> Option<GroupInfo> {
        self.info_when_all_acknowledged.filter(|info| info.last_delivered < id)
    }

    /// Updates the pace after a read that asked for `max` new entries and got `count`.
    pub(super) fn record_read_of_new_entries(&mut self, count: usize, max: usize) {
        self.kept_up_at = (count < max).then(Instant::now);
    }

    pub(super) fn pace(&self) -> Pace {
        match self.kept_up_at {
            Some(at) if at.elapsed() < KEPT_UP_WINDOW => Pace::KeptUp,
            _ => Pace::MayHaveLagged,
        }
    }

    /// Adds the range that the entries cover, and any loss before them.
    pub(super) async fn make_batch(
        &mut self,
        inspector: &Inspector<'_>,
        received: Received,
    ) -> Result<Batch, SubscribeError> {
        match received.predecessor {
            // Trimming removes the oldest entries first, so nothing is lost between a predecessor and its batch.
            Predecessor::Found(id) => Ok(Batch::new(received.entries, IdRange::StartsAt(id.next()))),
            Predecessor::Absent => self.make_batch_without_predecessor(inspector, received).await,
            Predecessor::Unknown => Ok(Batch::new(received.entries, IdRange::Unknown)),
        }
    }

    /// Makes a batch before which the stream may have trimmed unread entries.
    async fn make_batch_without_predecessor(
        &mut self,
        inspector: &Inspector<'_>,
        received: Received,
    ) -> Result<Batch, SubscribeError> {
        let Received { entries, group_info_before, pace, .. } = received;

        let Some(group_info) = group_info_before else {
            // It is unknown how far the group had read. Report that everything before the batch is gone, which the
            // application can compare with the position that it has stored.
            let first = entries[0].id;
            return Ok(Batch { entries, range: IdRange::StartsAt(first), deletion: Some(possible_loss_before(first)) });
        };

        // The batch continues from the group's earlier position. Look for a loss between the two.
        let ids: Vec<EntryId> = entries.iter().map(|entry| entry.id).collect();
        let deletion = match inspector.stream_info().await? {
            Some(stream_info) => self.loss_detector.find_new_loss(group_info, stream_info, &ids, pace),
            None => None,
        };
        Ok(Batch { entries, range: IdRange::StartsAt(group_info.last_delivered.next()), deletion })
    }

    /// Returns what the group has covered between batches: its position, and any loss that is not yet reported. Marks
    /// that loss as reported.
    pub(super) fn report_between_batches(&mut self, group_info: GroupInfo, stream_info: StreamInfo) -> Coverage {
        let mut coverage = Coverage::default();

        let no_batch = &[];
        coverage.deletions.extend(self.loss_detector.find_new_loss(group_info, stream_info, no_batch, self.pace()));

        if group_info.pending == 0 {
            coverage.spans.push(acknowledged_position(group_info, stream_info));
        }
        coverage
    }
}

/// Entries that the group has delivered, with what is known about the stream before them.
pub(super) struct Received {
    /// At least one entry.
    pub(super) entries: Vec<Entry>,
    pub(super) predecessor: Predecessor,
    /// The group's info from before the delivery, if that is known.
    pub(super) group_info_before: Option<GroupInfo>,
    /// The pace by which a loss before the entries is judged.
    pub(super) pace: Pace,
}

/// Reports the position of a group without pending entries. An empty span says that everything before it has been
/// acknowledged. It also carries the end of the whole stream, from which the application can notice a recreated one.
fn acknowledged_position(group_info: GroupInfo, stream_info: StreamInfo) -> Span {
    let first_unread = group_info.last_delivered.next().into();
    let stream_end = end_of_stream(Some(stream_info), Some(group_info));
    Span::new(PARTITION, first_unread, first_unread).with_end(stream_end.into())
}
