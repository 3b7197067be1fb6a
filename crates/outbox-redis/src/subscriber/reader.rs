//! Forms batches without gaps.
//!
//! The server hands out new entries in stream order, and keeps them on the consumer group's pending list until they are
//! acknowledged. The application has therefore stored every entry before the oldest pending one, and a batch that
//! starts there has no gaps. A batch comes from the first of these reads that applies:
//!
//! 1. A rewind reads acknowledged entries from the stream again, because the application has lost them.
//! 2. The pending list holds entries that this or another subscriber has received and not acknowledged.
//! 3. New entries are read only if none is pending, which bounds the pending list.
//!
//! The reader also looks up each batch's predecessor. From that, `CoverageTracker` works out which IDs the batch
//! covers, and whether the stream has removed unread entries.
//!
//! `try_join!` serves as a pipeline here. It sends its commands on one connection without waiting in between, and the
//! server runs them in the order of the arguments.

use outbox_core::{Coverage, Progress, SubscribeError};
use tokio::try_join;

use super::batch::Batch;
use super::group::{Group, GroupState, Pending};
use super::id::EntryId;
use super::info::{GroupInfo, StreamInfo, describe_as_log};
use super::inspector::Inspection;
use super::predecessor::Predecessor;
use super::rewind;
use super::tracker::{CoverageTracker, Received};
use super::trimming::{Pace, possible_loss_before};

#[derive(Default)]
pub(super) struct Reader {
    /// Where a rewind continues. It reads the stream up to the group's position, and leaves the group as it is.
    rewind_from: Option<EntryId>,
    tracker: CoverageTracker,
}

impl Reader {
    pub(super) const fn is_rewinding(&self) -> bool {
        self.rewind_from.is_some()
    }

    /// Starts or advances a rewind: the next batch reads the stream again from this ID.
    pub(super) const fn rewind_to(&mut self, from: EntryId) {
        self.rewind_from = Some(from);
    }

    pub(super) const fn end_rewind(&mut self) {
        self.rewind_from = None;
    }

    /// Returns the next batch of at most `max` entries, which may be empty.
    pub(super) async fn read_batch(&mut self, group: &Group<'_>, max: usize) -> Result<Batch, SubscribeError> {
        let GroupState { pending, info: group_info } = group.ensure_exists_and_read_state().await?;
        self.tracker.remember_if_all_acknowledged(group_info);

        if let Some(from) = self.rewind_from {
            let Some(group_info) = group_info else { return Err(rewind::error(group)) };
            if from <= group_info.last_delivered {
                return rewind::next_batch(group, from, group_info.last_delivered, max).await;
            }
            self.end_rewind();
        }

        let params = ReadParams { max, pace_at_start: self.tracker.pace() };
        let received = match pending {
            Some(pending) => self.read_pending(group, pending.oldest, params).await?,
            None => self.read_new(group, group_info, params).await?,
        };

        match received {
            Some(received) => self.tracker.make_batch(&group.inspector, received).await,
            None => Ok(Batch::default()),
        }
    }

    /// Reads new entries, or returns `None` if there are none. If another subscriber was given some in the meantime,
    /// reads the pending list instead.
    async fn read_new(
        &mut self,
        group: &Group<'_>,
        group_info_before: Option<GroupInfo>,
        params: ReadParams,
    ) -> Result<Option<Received>, SubscribeError> {
        let entries = group.read_new(params.max).await?;
        self.tracker.record_read_of_new_entries(entries.len(), params.max);
        let Some(first) = entries.first().map(|first| first.id) else { return Ok(None) };

        // The read takes several pages, and another subscriber may have been given entries before or between them.
        // There is no gap only if these entries are now the whole pending list.
        let (pending, entry_before) =
            try_join!(group.ensure_exists_and_find_pending(), group.inspector.entry_before(first))?;
        let Some(pending) = pending else {
            // Another subscriber has already taken these entries from the list, and acknowledged them.
            return Ok(None);
        };
        let only_these = Pending { oldest: first, count: entries.len() };
        if pending != only_these {
            // The pending list includes these entries, so free their memory before reading it.
            drop(entries);
            return self.read_pending(group, pending.oldest, params).await;
        }

        let predecessor = Predecessor::of_new_entries(&group.inspector, entry_before);
        let pace = params.pace_for_loss_check(entries.len());
        Ok(Some(Received { entries, predecessor, group_info_before, pace }))
    }

    /// Reads the pending list, which started at `oldest` a moment ago. Returns `None` if it is empty by now.
    async fn read_pending(
        &self,
        group: &Group<'_>,
        oldest: EntryId,
        params: ReadParams,
    ) -> Result<Option<Received>, SubscribeError> {
        let inspector = &group.inspector;
        let (entries, mut entry_before) = try_join!(group.read_pending(params.max), inspector.entry_before(oldest))?;
        let Some(first) = entries.first().map(|first| first.id) else { return Ok(None) };

        if first != oldest {
            // Another subscriber has acknowledged entries in the meantime.
            entry_before = inspector.entry_before(first).await?;
        }

        let predecessor = Predecessor::of_pending_entries(inspector, entry_before).await?;
        let group_info_before = self.tracker.group_info_before_delivery_of(first);
        let pace = params.pace_for_loss_check(entries.len());
        Ok(Some(Received { entries, predecessor, group_info_before, pace }))
    }

    /// Asks for the group's position and lag between batches. If the group is missing, forgets all that the reader
    /// has learned, and any rewind.
    pub(super) async fn refresh_progress(&mut self, group: &Group<'_>) -> Result<Progress, SubscribeError> {
        let Inspection { stream_info, group_info, missing_permission } = group.inspector.inspect().await?;
        self.tracker.remember_if_all_acknowledged(group_info);

        let mut progress = Progress::default();
        progress.can_rewind = true;
        if let (Some(stream_info), Some(group_info)) = (stream_info, group_info) {
            progress.lag = group_info.unacknowledged(stream_info);
        }

        if missing_permission.is_some() {
            progress.limitation = missing_permission;
            return Ok(progress);
        }

        // No permission is missing, so `None` means that the group or the stream does not exist.
        progress.logs.push(describe_as_log(stream_info, group_info, group.config.start_from_now));
        progress.coverage = match (group_info, stream_info) {
            (None, _) => self.start_over_without_group(stream_info),
            (Some(_), None) => Coverage::default(),
            // During a rewind, the group is ahead of what the application has stored.
            (Some(_), Some(_)) if self.is_rewinding() => Coverage::default(),
            (Some(group_info), Some(stream_info)) => self.tracker.report_between_batches(group_info, stream_info),
        };
        Ok(progress)
    }

    /// Forgets everything, because the stream of a missing group may be a new one. Reports whatever that stream has
    /// removed as a possible loss.
    fn start_over_without_group(&mut self, stream_info: Option<StreamInfo>) -> Coverage {
        *self = Self::default();

        let mut coverage = Coverage::default();
        if let Some(stream_info) = stream_info {
            coverage.deletions.push(possible_loss_before(stream_info.kept_from()));
        }
        coverage
    }
}

/// The parameters for reading one batch.
#[derive(Clone, Copy)]
struct ReadParams {
    /// The most entries to return.
    max: usize,
    /// Whether the group had kept up with the stream until this read. The read itself changes the tracker's pace.
    pace_at_start: Pace,
}

impl ReadParams {
    /// The group counts as having kept up only if it had done so at the start, and the read has left no backlog.
    const fn pace_for_loss_check(self, entry_count: usize) -> Pace {
        let may_have_backlog = entry_count >= self.max;
        if may_have_backlog { Pace::MayHaveLagged } else { self.pace_at_start }
    }
}
