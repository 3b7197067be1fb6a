//! Works out which stream sequences the subscriber has accounted for, and whether the stream has deleted unread ones.
//!
//! The application stores this `Coverage` with the messages, so that it can notice lost ones. Coverage comes from
//! [`Positions::record_batch`] for each batch, and from [`Positions::refresh_progress`] every few seconds in between.
//!
//! Terms:
//! - A `Span` is a range of sequences in which every message for the subscriber has been delivered.
//! - The *floor* is the sequence up to which the server counts the consumer's messages as acknowledged.
//! - A *filtered* consumer receives only some of the stream's subjects, so its sequences have harmless holes.
//! - A *rewind* reads acknowledged messages again, after the application has lost them.
//! - A stream's *identity* is its creation time, which tells it from a recreated stream of the same name.

use std::time::{Duration, SystemTime};

use outbox_core::{Coverage, Cursor, Deletion, Progress, Span, SubscribeError};
use tokio::time::Instant;

use super::ack::Acknowledged;
use super::api::Api;
use super::consumer::ConsumerInfo;
use super::durable;
use super::observation::{Observation, last_acknowledged};
use super::reader::Batch;
use super::reread::SeqRange;
use super::retention::{FIRST_SEQ, PARTITION, ReadState, StreamSnapshot, position_after};
use super::stream_lookup::StreamLookup;

/// For this long after it has run out of messages, a consumer counts as keeping up with the stream.
const KEEPING_UP_WINDOW: Duration = Duration::from_secs(3);

/// Follows the subscriber's place in the stream from batch to batch.
#[derive(Default)]
pub(super) struct Positions {
    /// What the current batch covers. It has at most one span.
    batch_coverage: Coverage,
    history: History,
    is_filtered: bool,
    /// Reads the stream's state and identity, if the user has the permission.
    lookup: StreamLookup,
    /// The stream's creation time at the last refresh, with which the next one detects a recreated stream.
    stream_created: Option<SystemTime>,
    /// The last message that any subscriber had acknowledged at the last refresh. It names its consumer, and is ignored
    /// for any other.
    last_acknowledged: Option<Acknowledged>,
}

impl Positions {
    /// Forgets the history, and adopts the settings of a consumer that has just been read afresh.
    pub(super) fn start_over(&mut self, consumer: &ConsumerInfo) {
        self.forget_history();
        self.is_filtered = consumer.is_filtered();
    }

    /// Forgets the history and the current batch, which do not apply to a recreated stream or after a rewind.
    pub(super) fn forget_history(&mut self) {
        self.history = History::default();
        self.forget_batch();
    }

    pub(super) fn forget_batch(&mut self) {
        self.batch_coverage = Coverage::default();
    }

    pub(super) const fn batch_coverage(&self) -> &Coverage {
        &self.batch_coverage
    }

    /// Records what a batch covers: its span, the stream's identity, and any deletion before its first message.
    pub(super) async fn record_batch(&mut self, api: &Api<'_>, batch: &Batch) -> Result<(), SubscribeError> {
        // The consumer has kept up only if it was keeping up before this batch, and has no message left now.
        let was_keeping_up = self.history.is_keeping_up();
        let has_kept_up = was_keeping_up && batch.drains_consumer;
        self.history.drained_at = batch.drains_consumer.then(Instant::now);

        // Without a range, the reader made no progress and the batch covers nothing.
        let Some(range) = batch.range else { return Ok(()) };

        self.lookup.refresh_identity(api, &batch.consumer_created).await?;
        if let Some(identity) = self.lookup.identity() {
            self.batch_coverage.identities.insert(PARTITION.to_owned(), identity);
        }

        if self.reports_deletions(has_kept_up) {
            let deletion = self.find_deletion(api, batch, range).await?;
            self.batch_coverage.deletions.extend(deletion);
        }

        let span = Span::new(PARTITION, position_after(range.after), position_after(range.through));
        self.batch_coverage.spans.push(span);
        Ok(())
    }

    /// A filtered consumer that has kept up has read all messages of its own subjects. Whatever the stream deletes is
    /// then taken to be of other subjects, and is not reported.
    const fn reports_deletions(&self, has_kept_up: bool) -> bool {
        !self.is_filtered || !has_kept_up
    }

    /// Looks for deleted messages before the first message of a batch that covers `range`.
    async fn find_deletion(
        &mut self,
        api: &Api<'_>,
        batch: &Batch,
        range: SeqRange,
    ) -> Result<Option<Deletion>, SubscribeError> {
        // A batch without messages has passed over its whole range.
        let found_seq = batch.messages.first().map_or(range.through + 1, |first| first.stream_seq);

        if batch.is_rewind {
            let wanted_seq = range.after + 1;
            let Some(stream) = self.snapshot_if_gap(api, wanted_seq, found_seq).await? else { return Ok(None) };
            return Ok(stream.deletion_in_rewind(wanted_seq, found_seq));
        }

        let wanted_seq = self.history.next_unread.unwrap_or(FIRST_SEQ);
        let Some(stream) = self.snapshot_if_gap(api, wanted_seq, found_seq).await? else { return Ok(None) };

        // The application has stored everything before the range, so the range starts at what counts as the floor.
        let floor = range.after;
        Ok(stream.unread_deletion_before(found_seq, self.read_state(floor)))
    }

    /// Reads the stream's state if there is a gap from `wanted_seq` to `found_seq`, and if the user has the permission.
    /// Only that state can tell whether the sequences in the gap were filtered out or deleted.
    async fn snapshot_if_gap(
        &mut self,
        api: &Api<'_>,
        wanted_seq: u64,
        found_seq: u64,
    ) -> Result<Option<StreamSnapshot>, SubscribeError> {
        if found_seq <= wanted_seq {
            return Ok(None);
        }
        self.lookup.snapshot_if_permitted(api).await
    }

    /// Describes how far the subscriber has read, so that a snapshot of the stream can tell what it has missed.
    const fn read_state(&self, ack_floor: u64) -> ReadState {
        ReadState { is_filtered: self.is_filtered, next_unread: self.history.next_unread, ack_floor }
    }

    /// Records that the application has stored the current batch.
    pub(super) fn mark_batch_stored(&mut self) {
        if let Some(span) = self.batch_coverage.spans.first() {
            self.history.next_unread = Some(span.until.number());
        }
    }

    /// Asks for the state of the consumer and the stream between two batches, and remembers it for the next call.
    ///
    /// `own_last_ack` is the last message that this subscriber has acknowledged.
    pub(super) async fn refresh_progress(
        &mut self,
        api: &Api<'_>,
        activity: Activity,
        own_last_ack: Option<Acknowledged>,
    ) -> Result<Progress, SubscribeError> {
        // Read the consumer first. Otherwise a deletion between the two reads would show in the consumer's floor but
        // not in the stream's state, and would go unreported.
        let consumer = durable::find(api).await?;
        let stream = self.lookup.snapshot_if_permitted(api).await?;
        self.forget_history_if_recreated(stream);

        let mut progress = self.progress_without_consumer(api, stream, activity);
        if let Some(consumer) = consumer {
            let observation = self.record_observation(consumer, stream, activity, own_last_ack);
            self.add_consumer_progress(&mut progress, &observation, activity);
        }
        Ok(progress)
    }

    fn forget_history_if_recreated(&mut self, stream: Option<StreamSnapshot>) {
        let created = stream.and_then(|stream| stream.created);
        if self.stream_created.is_some() && self.stream_created != created {
            self.forget_history();
        }
        self.stream_created = created;
    }

    /// Describes the stream as if the consumer were missing.
    fn progress_without_consumer(&self, api: &Api<'_>, stream: Option<StreamSnapshot>, activity: Activity) -> Progress {
        let mut progress = Progress::default();
        progress.is_standby = activity == Activity::StandingBy;
        // A stream with interest retention removes a message once it is acknowledged.
        progress.can_rewind = stream.is_none_or(|stream| !stream.is_interest);
        progress.limitation = self.lookup.missing_permission(&api.config.stream);

        if let Some(stream) = stream {
            progress.logs.push(stream.to_log(api.config.start_from_now));
        }
        progress
    }

    /// Remembers the state that has just been read, and returns it together with what earlier refreshes add to it.
    fn record_observation(
        &mut self,
        consumer: ConsumerInfo,
        stream: Option<StreamSnapshot>,
        activity: Activity,
        own_last_ack: Option<Acknowledged>,
    ) -> Observation {
        self.is_filtered = consumer.is_filtered();
        self.lookup.record_identity(&consumer, stream);

        let acknowledged = last_acknowledged(&consumer, self.last_acknowledged.take(), own_last_ack);
        let last_acknowledged_seq = acknowledged.stream_seq;
        self.last_acknowledged = Some(acknowledged);

        // A standby reports no span, and keeps the older value. That is safe: it can only shorten a later span.
        let earlier_last_seq = self.history.stream_last_seq;
        if activity != Activity::StandingBy
            && let Some(stream) = stream
        {
            self.history.stream_last_seq = Some(stream.last_seq);
        }

        Observation { consumer, stream, last_acknowledged_seq, earlier_last_seq }
    }

    /// Adds the consumer's lag, its place in the stream and what it has covered.
    fn add_consumer_progress(&self, progress: &mut Progress, observation: &Observation, activity: Activity) {
        progress.lag = Some(observation.lag());

        // The stream has one `Log`, which holds its bounds, unless its state could not be read.
        if let Some(log) = progress.logs.first_mut() {
            log.cursor = Cursor::At(position_after(observation.floor()).max(log.start));
            log.identity = self.lookup.identity();
        }

        match activity {
            Activity::Pulling => progress.coverage = self.coverage_between_batches(observation),
            // The floor is ahead of what the application has stored, so it must not count as covered.
            Activity::Rewinding => {}
            // Only the subscriber that pulls can tell whether the consumer is keeping up.
            Activity::StandingBy => {}
        }
    }

    /// Returns the sequences that the consumer has moved past without a batch, and any deletion among them.
    fn coverage_between_batches(&self, observation: &Observation) -> Coverage {
        let mut coverage = Coverage::default();
        coverage.spans.push(observation.span());

        if let Some(stream) = observation.stream
            && self.reports_deletions(self.history.is_keeping_up())
        {
            coverage.deletions.extend(stream.unread_deletion(self.read_state(observation.floor())));
        }
        coverage
    }
}

/// What the subscriber has learned while it has read the stream without a break.
#[derive(Default)]
struct History {
    /// The stream sequence after the last batch that the application has stored.
    next_unread: Option<u64>,
    /// When the last batch was read, if the consumer had no further message.
    drained_at: Option<Instant>,
    /// The stream's last sequence at the last refresh during which this subscriber was not standing by.
    stream_last_seq: Option<u64>,
}

impl History {
    /// Whether the consumer ran out of messages a moment ago.
    fn is_keeping_up(&self) -> bool {
        self.drained_at.is_some_and(|at| at.elapsed() < KEEPING_UP_WINDOW)
    }
}

/// What the subscriber is doing while it reports its progress.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Pulling,
    Rewinding,
    /// Another subscriber is pulling from the consumer.
    StandingBy,
}
