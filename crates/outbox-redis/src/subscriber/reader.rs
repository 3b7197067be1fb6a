//! Forms batches without gaps, and works out which entry IDs each covers.
//!
//! The server hands out new entries in stream order, and keeps them on the consumer group's *pending* list until they
//! are acknowledged. The application has therefore stored every entry before the oldest pending one, and a batch that
//! starts there has no gaps. A batch comes from the first of these sources that applies:
//!
//! 1. A *rewind* reads acknowledged entries from the stream again, because the application has lost them.
//! 2. The pending list holds entries that this or another subscriber has received and not acknowledged.
//! 3. New entries are read only if none is pending, which bounds the pending list.
//!
//! The application also stores the range of IDs that each batch covers, so that it can notice lost entries. IDs are not
//! consecutive, so the range starts just after the batch's *predecessor*, the entry that the stream has before it. If
//! there is none, the stream may have *trimmed* (deleted) unread entries, and `LossDetector` decides whether it did.
//!
//! The server may refuse the commands that find the range. Such a command finds nothing, and records the refusal in the
//! `refusals` that it is given. Batches then still have no gaps, but cover no range.
//!
//! `try_join!` serves as a pipeline here. It sends its commands on one connection without waiting in between, and the
//! server runs them in the order of the arguments.

use std::time::Duration;

use outbox_core::{Coverage, Progress, Span, SubscribeError};
use tokio::time::Instant;
use tokio::try_join;

use super::batch::{Batch, IdRange};
use super::entry::Entry;
use super::group::{Group, Pending, Refusals};
use super::id::{EntryId, PARTITION};
use super::info::{GroupInfo, StreamInfo, describe_as_log, end_of_stream};
use super::trimming::{LossDetector, Pace, possible_loss, possible_loss_before};

/// A group that ran out of new entries this recently counts as having kept up.
const KEPT_UP_WINDOW: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Reader {
    /// Where a rewind continues. It reads the stream up to the group's position, and leaves the group as it is.
    rewind_from: Option<EntryId>,
    loss_detector: LossDetector,
    /// The group's info from the last time that it had no pending entries.
    ///
    /// Reading new entries moves the group past any trimmed ones. To tell whether entries were trimmed before those
    /// that are pending now, the reader therefore needs the info from before their delivery.
    info_when_all_acknowledged: Option<GroupInfo>,
    /// When the last read of new entries ended, if it returned all that there were.
    kept_up_at: Option<Instant>,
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
        let refusals = &Refusals::default();

        let (pending, mut info) = try_join!(group.find_pending_or_create(refusals), group.group_info(refusals))?;
        let was_just_created = info.is_none() && !refusals.any();
        if was_just_created {
            // Both commands above found no group, and only then did the first call create it. Ask again.
            info = group.group_info(refusals).await?;
        }
        self.remember_if_all_acknowledged(info);

        if let Some(from) = self.rewind_from {
            let Some(info) = info else { return Err(group.rewind_error(refusals)) };
            if from <= info.last_delivered {
                return read_rewind_batch(group, refusals, from, info.last_delivered, max).await;
            }
            self.end_rewind();
        }

        // A loss is judged by the pace before this batch, and reading new entries overwrites `kept_up_at`.
        let pace_before = self.pace();
        match pending {
            Some(pending) => self.read_pending_batch(group, refusals, pending.oldest, max, pace_before).await,
            None => self.read_new_batch(group, refusals, info, max, pace_before).await,
        }
    }

    /// Reads new entries. If another subscriber was given some in the meantime, reads the pending list instead.
    async fn read_new_batch(
        &mut self,
        group: &Group<'_>,
        refusals: &Refusals,
        info_before: Option<GroupInfo>,
        max: usize,
        pace_before: Pace,
    ) -> Result<Batch, SubscribeError> {
        let entries = group.read_new(max).await?;
        self.kept_up_at = (entries.len() < max).then(Instant::now);
        let Some(first) = entries.first().map(|first| first.id) else { return Ok(Batch::default()) };

        // The read takes several pages, and another subscriber may have been given entries before or between them.
        // There is no gap only if these entries are now the whole pending list.
        let (pending, predecessor) =
            try_join!(group.find_pending_or_create(refusals), group.entry_before(first, refusals))?;
        let Some(pending) = pending else {
            // Another subscriber has already taken these entries from the list, and acknowledged them.
            return Ok(Batch::default());
        };
        let only_these = Pending { oldest: first, count: entries.len() };
        if pending != only_these {
            // The pending list includes these entries, so free their memory before reading it.
            drop(entries);
            return self.read_pending_batch(group, refusals, pending.oldest, max, pace_before).await;
        }

        if let Some(predecessor) = predecessor {
            return Ok(batch_after(predecessor, entries));
        }
        if refusals.any() {
            return Ok(Batch::new(entries, IdRange::Unknown));
        }

        let pace = pace_after_read(pace_before, entries.len(), max);
        self.batch_after_possible_trim(group, refusals, entries, info_before, pace).await
    }

    /// Reads the pending list, which started at `oldest` a moment ago.
    async fn read_pending_batch(
        &mut self,
        group: &Group<'_>,
        refusals: &Refusals,
        oldest: EntryId,
        max: usize,
        pace_before: Pace,
    ) -> Result<Batch, SubscribeError> {
        let (entries, mut predecessor) = try_join!(group.read_pending(max), group.entry_before(oldest, refusals))?;
        let Some(first) = entries.first().map(|first| first.id) else { return Ok(Batch::default()) };

        if first != oldest {
            // Another subscriber has acknowledged entries in the meantime.
            predecessor = group.entry_before(first, refusals).await?;
        }
        let is_start_of_stream = predecessor.is_none() && was_never_trimmed(group, refusals).await?;

        if refusals.any() {
            return Ok(Batch::new(entries, IdRange::Unknown));
        }
        if let Some(predecessor) = predecessor {
            return Ok(batch_after(predecessor, entries));
        }
        if is_start_of_stream {
            return Ok(batch_after(EntryId::ZERO, entries));
        }

        // The remembered info helps only if it dates from before these entries were delivered.
        let info_before = self.info_when_all_acknowledged.filter(|info| info.last_delivered < first);
        let pace = pace_after_read(pace_before, entries.len(), max);
        self.batch_after_possible_trim(group, refusals, entries, info_before, pace).await
    }

    /// Makes a batch of entries before which the stream holds nothing, and finds out whether any were trimmed unread.
    /// `info_before` is the group's info from before their delivery.
    async fn batch_after_possible_trim(
        &mut self,
        group: &Group<'_>,
        refusals: &Refusals,
        entries: Vec<Entry>,
        info_before: Option<GroupInfo>,
        pace: Pace,
    ) -> Result<Batch, SubscribeError> {
        let ids: Vec<EntryId> = entries.iter().map(|entry| entry.id).collect();
        let mut batch = Batch::new(entries, IdRange::Unknown);

        if let Some(info) = info_before {
            batch.range = IdRange::StartsAt(info.last_delivered.next());
            if let Some(stream) = group.stream_info(refusals).await? {
                batch.deletion = self.loss_detector.find_new_loss(info, stream, &ids, pace);
            }
        } else if let Some(&first) = ids.first() {
            // It is unknown how far the group had read. Report that everything before the batch is gone, which the
            // application can compare with the position that it has stored.
            batch.range = IdRange::StartsAt(first);
            batch.deletion = Some(possible_loss_before(first));
        }
        Ok(batch)
    }

    /// Asks for the group's position and lag between batches. If the group is missing, forgets all that the reader
    /// has learned, and any rewind.
    pub(super) async fn refresh_progress(&mut self, group: &Group<'_>) -> Result<Progress, SubscribeError> {
        let refusals = &Refusals::default();

        // Ask for the stream first. Otherwise entries that another subscriber reads between the commands, and that are
        // then trimmed, would count as removed but not as read.
        let (stream, info) = try_join!(group.stream_info(refusals), group.group_info(refusals))?;
        group.probe_range_commands(refusals).await?;
        self.remember_if_all_acknowledged(info);

        let mut progress = Progress::default();
        progress.can_rewind = true;
        progress.limitation = refusals.missing_permission();
        if let (Some(stream), Some(info)) = (stream, info) {
            progress.lag = info.unacknowledged(stream);
        }

        if refusals.any() {
            return Ok(progress);
        }

        // Nothing was refused, so `None` now means that the group or the stream does not exist.
        progress.logs.push(describe_as_log(stream, info, group.config.start_from_now));
        match (info, stream) {
            (None, _) => {
                // The group is missing, so the stream may be a new one whose counters start again.
                *self = Self::default();
                if let Some(stream) = stream {
                    progress.coverage.deletions.push(possible_loss_before(stream.kept_from()));
                }
            }
            (Some(info), Some(stream)) if !self.is_rewinding() => {
                progress.coverage = self.detect_coverage(info, stream);
            }
            (Some(_), _) => {}
        }
        Ok(progress)
    }

    /// Returns the group's position if nothing is pending, and any loss after it that is not yet reported.
    fn detect_coverage(&mut self, info: GroupInfo, stream: StreamInfo) -> Coverage {
        let mut coverage = Coverage::default();
        coverage.deletions.extend(self.loss_detector.find_new_loss(info, stream, &[], self.pace()));

        // An empty span says that everything before it has been acknowledged.
        if info.pending == 0 {
            let first_unread = info.last_delivered.next().into();
            let empty_span = Span::new(PARTITION, first_unread, first_unread);
            let stream_end = end_of_stream(Some(stream), Some(info));
            coverage.spans.push(empty_span.with_end(stream_end.into()));
        }
        coverage
    }

    fn remember_if_all_acknowledged(&mut self, info: Option<GroupInfo>) {
        if info.is_some_and(|info| info.pending == 0) {
            self.info_when_all_acknowledged = info;
        }
    }

    fn pace(&self) -> Pace {
        match self.kept_up_at {
            Some(at) if at.elapsed() < KEPT_UP_WINDOW => Pace::KeptUp,
            _ => Pace::MayHaveLagged,
        }
    }
}

/// A read that returns all `max` entries may have left a backlog, whatever the pace was before.
const fn pace_after_read(pace_before: Pace, entry_count: usize, max: usize) -> Pace {
    if entry_count < max { pace_before } else { Pace::MayHaveLagged }
}

/// Trimming removes the oldest entries first, so nothing is missing between a predecessor and its batch.
fn batch_after(predecessor: EntryId, entries: Vec<Entry>) -> Batch {
    Batch::new(entries, IdRange::StartsAt(predecessor.next()))
}

/// Whether the stream is known to hold every entry that was ever added.
async fn was_never_trimmed(group: &Group<'_>, refusals: &Refusals) -> Result<bool, SubscribeError> {
    Ok(group.stream_info(refusals).await?.is_some_and(StreamInfo::is_complete))
}

/// Reads the next batch of a rewind: the first entries from `from` up to `through`.
async fn read_rewind_batch(
    group: &Group<'_>,
    refusals: &Refusals,
    from: EntryId,
    through: EntryId,
    max: usize,
) -> Result<Batch, SubscribeError> {
    let (entries, predecessor) =
        try_join!(group.read_range(from, through, max, refusals), group.entry_before(from, refusals))?;
    if refusals.any() {
        return Err(group.rewind_error(refusals));
    }

    let rewind_end = through.next();
    let mut batch = Batch::new(entries, IdRange::Rewind { from, rewind_end });

    // Without a predecessor, the start of the range may have been trimmed.
    if predecessor.is_none() && !was_never_trimmed(group, refusals).await? {
        let first = batch.entries.first().map_or(rewind_end, |first| first.id);
        if from < first {
            batch.deletion = Some(possible_loss(from, first));
        }
    }
    Ok(batch)
}
