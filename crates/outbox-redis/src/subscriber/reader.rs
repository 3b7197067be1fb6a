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
//! consecutive, so the range starts just after the batch's *predecessor*, the entry that the stream has before it.
//!
//! A batch has no predecessor if the stream has *trimmed* (removed) its older entries. An entry that is trimmed unread
//! is a *loss*, which is reported as a `Deletion`. `LossDetector` finds losses from the server's counters. Without
//! those, it goes by the group's *pace*: a group that has kept up with the stream is taken to have lost nothing.
//!
//! The server may refuse the `Inspector`'s commands, which then find nothing. Batches still have no gaps, but their
//! range is unknown.
//!
//! `try_join!` serves as a pipeline here. It sends its commands on one connection without waiting in between, and the
//! server runs them in the order of the arguments.

use std::time::Duration;

use outbox_core::{Coverage, Progress, Span, SubscribeError};
use tokio::time::Instant;
use tokio::try_join;

use super::batch::{Batch, IdRange};
use super::entry::Entry;
use super::group::{Group, Pending};
use super::id::{EntryId, PARTITION};
use super::info::{GroupInfo, StreamInfo, describe_as_log, end_of_stream};
use super::rewind;
use super::trimming::{LossDetector, Pace, possible_loss_before};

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
        let (pending, mut group_info) =
            try_join!(group.ensure_exists_and_find_pending(), group.inspector.group_info())?;

        // A missing group is created only after the request for its info has been sent, so ask again.
        let was_group_missing = group_info.is_none() && !group.inspector.was_refused();
        if was_group_missing {
            group_info = group.inspector.group_info().await?;
        }
        self.remember_if_all_acknowledged(group_info);

        if let Some(from) = self.rewind_from {
            let Some(group_info) = group_info else { return Err(rewind::error(group)) };
            if from <= group_info.last_delivered {
                return rewind::next_batch(group, from, group_info.last_delivered, max).await;
            }
            self.end_rewind();
        }

        let read = Read { max, pace_before: self.pace() };
        match pending {
            Some(pending) => self.read_pending_batch(group, pending.oldest, read).await,
            None => self.read_new_batch(group, group_info, read).await,
        }
    }

    /// Reads new entries. If another subscriber was given some in the meantime, reads the pending list instead.
    async fn read_new_batch(
        &mut self,
        group: &Group<'_>,
        group_info_before: Option<GroupInfo>,
        read: Read,
    ) -> Result<Batch, SubscribeError> {
        let entries = group.read_new(read.max).await?;
        self.kept_up_at = (entries.len() < read.max).then(Instant::now);
        let Some(first) = entries.first().map(|first| first.id) else { return Ok(Batch::default()) };

        // The read takes several pages, and another subscriber may have been given entries before or between them.
        // There is no gap only if these entries are now the whole pending list.
        let (pending, predecessor) =
            try_join!(group.ensure_exists_and_find_pending(), group.inspector.entry_before(first))?;
        let Some(pending) = pending else {
            // Another subscriber has already taken these entries from the list, and acknowledged them.
            return Ok(Batch::default());
        };
        let only_these = Pending { oldest: first, count: entries.len() };
        if pending != only_these {
            // The pending list includes these entries, so free their memory before reading it.
            drop(entries);
            return self.read_pending_batch(group, pending.oldest, read).await;
        }

        self.make_batch(group, entries, predecessor, group_info_before, read).await
    }

    /// Reads the pending list, which started at `oldest` a moment ago.
    async fn read_pending_batch(
        &mut self,
        group: &Group<'_>,
        oldest: EntryId,
        read: Read,
    ) -> Result<Batch, SubscribeError> {
        let inspector = &group.inspector;
        let (entries, mut predecessor) = try_join!(group.read_pending(read.max), inspector.entry_before(oldest))?;
        let Some(first) = entries.first().map(|first| first.id) else { return Ok(Batch::default()) };

        if first != oldest {
            // Another subscriber has acknowledged entries in the meantime.
            predecessor = inspector.entry_before(first).await?;
        }
        if predecessor.is_none() && inspector.was_never_trimmed().await? {
            // These are the first entries that the stream ever had.
            predecessor = Some(EntryId::ZERO);
        }

        // Pending entries get a range only if none of the commands so far was refused, even if they have a predecessor.
        if inspector.was_refused() {
            return Ok(Batch::new(entries, IdRange::Unknown));
        }

        // The remembered info helps only if it dates from before these entries were delivered.
        let group_info_before = self.info_when_all_acknowledged.filter(|info| info.last_delivered < first);
        self.make_batch(group, entries, predecessor, group_info_before, read).await
    }

    /// Works out the range that `entries` cover, and any loss before them. There must be at least one entry.
    /// `group_info_before` is the group's info from before their delivery, if that is known.
    async fn make_batch(
        &mut self,
        group: &Group<'_>,
        entries: Vec<Entry>,
        predecessor: Option<EntryId>,
        group_info_before: Option<GroupInfo>,
        read: Read,
    ) -> Result<Batch, SubscribeError> {
        // Trimming removes the oldest entries first, so nothing is lost between a predecessor and its batch.
        if let Some(predecessor) = predecessor {
            return Ok(Batch::new(entries, IdRange::StartsAt(predecessor.next())));
        }

        // After a refusal, a predecessor may exist although none was found.
        if group.inspector.was_refused() {
            return Ok(Batch::new(entries, IdRange::Unknown));
        }

        let Some(group_info) = group_info_before else {
            // It is unknown how far the group had read. Report that everything before the batch is gone, which the
            // application can compare with the position that it has stored.
            let first = entries[0].id;
            return Ok(Batch { entries, range: IdRange::StartsAt(first), deletion: Some(possible_loss_before(first)) });
        };

        let ids: Vec<EntryId> = entries.iter().map(|entry| entry.id).collect();
        let pace = read.pace_after(entries.len());
        let deletion = match group.inspector.stream_info().await? {
            Some(stream_info) => self.loss_detector.find_new_loss(group_info, stream_info, &ids, pace),
            None => None,
        };
        Ok(Batch { entries, range: IdRange::StartsAt(group_info.last_delivered.next()), deletion })
    }

    /// Asks for the group's position and lag between batches. If the group is missing, forgets all that the reader
    /// has learned, and any rewind.
    pub(super) async fn refresh_progress(&mut self, group: &Group<'_>) -> Result<Progress, SubscribeError> {
        let inspector = &group.inspector;

        // Ask for the stream first. Otherwise entries that another subscriber reads between the commands, and that are
        // then trimmed, would count as trimmed but not as read.
        let (stream_info, group_info) = try_join!(inspector.stream_info(), inspector.group_info())?;
        // Batches need the range commands too, so a refusal of those must also be reported.
        inspector.probe_range_commands().await?;
        self.remember_if_all_acknowledged(group_info);

        let mut progress = Progress::default();
        progress.can_rewind = true;
        progress.limitation = inspector.missing_permission();
        if let (Some(stream_info), Some(group_info)) = (stream_info, group_info) {
            progress.lag = group_info.unacknowledged(stream_info);
        }

        if inspector.was_refused() {
            return Ok(progress);
        }

        // Nothing was refused, so `None` now means that the group or the stream does not exist.
        progress.logs.push(describe_as_log(stream_info, group_info, group.config.start_from_now));
        progress.coverage = match group_info {
            Some(group_info) => self.detect_coverage(group_info, stream_info),
            None => self.start_over_without_group(stream_info),
        };
        Ok(progress)
    }

    /// Returns what the group has covered between batches: its position, and any loss that is not yet reported.
    fn detect_coverage(&mut self, group_info: GroupInfo, stream_info: Option<StreamInfo>) -> Coverage {
        let mut coverage = Coverage::default();
        let Some(stream_info) = stream_info else { return coverage };

        // During a rewind, the group is ahead of what the application has stored.
        if self.is_rewinding() {
            return coverage;
        }

        let no_batch = &[];
        coverage.deletions.extend(self.loss_detector.find_new_loss(group_info, stream_info, no_batch, self.pace()));

        if group_info.pending == 0 {
            coverage.spans.push(acknowledged_position(group_info, stream_info));
        }
        coverage
    }

    /// Forgets everything, because the stream of a missing group may be a new one whose counters start again. Reports
    /// whatever that stream has trimmed as a possible loss.
    fn start_over_without_group(&mut self, stream_info: Option<StreamInfo>) -> Coverage {
        *self = Self::default();

        let mut coverage = Coverage::default();
        if let Some(stream_info) = stream_info {
            coverage.deletions.push(possible_loss_before(stream_info.kept_from()));
        }
        coverage
    }

    fn remember_if_all_acknowledged(&mut self, group_info: Option<GroupInfo>) {
        if group_info.is_some_and(|info| info.pending == 0) {
            self.info_when_all_acknowledged = group_info;
        }
    }

    fn pace(&self) -> Pace {
        match self.kept_up_at {
            Some(at) if at.elapsed() < KEPT_UP_WINDOW => Pace::KeptUp,
            _ => Pace::MayHaveLagged,
        }
    }
}

/// The read of one batch.
#[derive(Clone, Copy)]
struct Read {
    /// The most entries that it returns.
    max: usize,
    /// The pace when it began. A loss is judged by this one, because reading new entries changes the pace.
    pace_before: Pace,
}

impl Read {
    /// A read that returns all `max` entries may have left a backlog, whatever the pace was before.
    const fn pace_after(self, entry_count: usize) -> Pace {
        if entry_count < self.max { self.pace_before } else { Pace::MayHaveLagged }
    }
}

/// Reports the position of a group without pending entries. An empty span says that everything before it has been
/// acknowledged. It also carries the end of the whole stream, from which the application can notice a recreated one.
fn acknowledged_position(group_info: GroupInfo, stream_info: StreamInfo) -> Span {
    let first_unread = group_info.last_delivered.next().into();
    let stream_end = end_of_stream(Some(stream_info), Some(group_info));
    Span::new(PARTITION, first_unread, first_unread).with_end(stream_end.into())
}
