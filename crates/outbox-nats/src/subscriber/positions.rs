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

use outbox_core::{Coverage, Cursor, Deletion, Log, Position, Progress, Span, SubscribeError};
use tokio::time::Instant;

use super::ack::Acknowledged;
use super::api::Api;
use super::consumer::ConsumerInfo;
use super::durable;
use super::reader::Batch;
use super::reread::SeqRange;
use super::retention::{FIRST_SEQ, PARTITION, Reading, StreamSnapshot};
use super::stream_lookup::StreamLookup;

/// For this long after it has run out of messages, a consumer counts as keeping up with the stream.
const KEEPING_UP_WINDOW: Duration = Duration::from_secs(3);

/// Follows the subscriber's place in the stream from batch to batch.
#[derive(Default)]
pub(super) struct Positions {
    /// What the current batch covers. It has at most one span.
    batch_coverage: Coverage,
    is_filtered: bool,
    /// The stream sequence after the last batch that the application has stored.
    next_unread: Option<u64>,
    /// When the last batch was read, if the consumer had no further message.
    drained_at: Option<Instant>,
    /// Reads the stream's state and identity, if the user has the permission.
    lookup: StreamLookup,
    previous: PreviousRefresh,
}

/// What the previous call of [`Positions::refresh_progress`] saw.
#[derive(Default)]
struct PreviousRefresh {
    stream_created: Option<SystemTime>,
    stream_last_seq: Option<u64>,
    /// The last message that any subscriber had acknowledged.
    acknowledged: Option<Acknowledged>,
}

/// What the subscriber is doing while it reports its progress.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    Pulling,
    Rewinding,
    StandingBy,
}

impl Positions {
    /// Forgets the position, and adopts the settings of a consumer that has just been read afresh.
    pub(super) fn start_over(&mut self, consumer: &ConsumerInfo) {
        self.forget_position();
        self.is_filtered = consumer.is_filtered();
    }

    /// Forgets the position, which does not apply to a recreated stream or after a rewind.
    ///
    /// The stream's creation time stays, to detect the next recreation. So does the last acknowledged message, which
    /// names its consumer and is ignored for any other.
    pub(super) fn forget_position(&mut self) {
        self.next_unread = None;
        self.drained_at = None;
        self.previous.stream_last_seq = None;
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
        // A filtered consumer ignores deletions only if it kept up before this batch, and has no message left now.
        let ignores_deletions = batch.drains_consumer && self.is_filtered_and_keeping_up();
        self.drained_at = batch.drains_consumer.then(Instant::now);

        // Without a range, the reader made no progress and the batch covers nothing.
        let Some(range) = batch.range else { return Ok(()) };

        self.lookup.refresh_identity(api, &batch.consumer_created).await?;
        if let Some(identity) = self.lookup.identity() {
            self.batch_coverage.identities.insert(PARTITION.to_owned(), identity);
        }

        if !ignores_deletions && let Some(deletion) = self.find_deletion(api, batch, range).await? {
            self.batch_coverage.deletions.push(deletion);
        }
        self.batch_coverage.spans.push(span_of(range));
        Ok(())
    }

    /// Looks for deleted messages before the first message of a batch that covers `range`.
    async fn find_deletion(
        &mut self,
        api: &Api<'_>,
        batch: &Batch,
        range: SeqRange,
    ) -> Result<Option<Deletion>, SubscribeError> {
        let expected_seq = if batch.is_rewind { range.start() } else { self.next_unread.unwrap_or(FIRST_SEQ) };
        let first_seq = batch.messages.first().map_or(range.end(), |first| first.stream_seq);
        if first_seq <= expected_seq {
            return Ok(None);
        }

        // The sequences in between were either filtered out or deleted. Only the stream's state can tell which.
        let Some(stream) = self.lookup.snapshot_if_permitted(api).await? else { return Ok(None) };
        if batch.is_rewind {
            Ok(stream.deletion_in_rewind(expected_seq, first_seq))
        } else {
            Ok(stream.deletion_before(first_seq, self.reading_at(range.after)))
        }
    }

    /// Describes how far the subscriber has read, so that a snapshot of the stream can tell what it has missed.
    const fn reading_at(&self, ack_floor: u64) -> Reading {
        Reading { is_filtered: self.is_filtered, next_unread: self.next_unread, ack_floor }
    }

    /// Records that the application has stored the current batch.
    pub(super) fn mark_batch_stored(&mut self) {
        if let Some(span) = self.batch_coverage.spans.first() {
            self.next_unread = Some(span.until.number());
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
        self.forget_position_if_recreated(stream);

        let mut progress = Progress::default();
        progress.is_standby = activity == Activity::StandingBy;
        // A stream with interest retention removes a message once it is acknowledged.
        progress.can_rewind = stream.is_none_or(|stream| !stream.is_interest);
        progress.limitation = self.lookup.missing_permission(&api.config.stream);

        let log = stream.map(|stream| stream.to_log(api.config.start_from_now));
        let Some(consumer) = consumer else {
            progress.logs.extend(log);
            return Ok(progress);
        };

        self.is_filtered = consumer.is_filtered();
        self.lookup.record_identity(&consumer, stream);

        progress.lag = Some(consumer.num_pending + consumer.num_ack_pending as u64);
        if let Some(log) = log {
            let cursor = Cursor::At(position_after(consumer.ack_floor.stream_seq).max(log.start));
            progress.logs.push(Log { cursor, identity: self.lookup.identity(), ..log });
        }

        // During a rewind, the floor is ahead of what the application has stored, so it must not count as covered. A
        // standby leaves the coverage to the subscriber that pulls, which alone can tell if the consumer is drained.
        let acknowledged = last_acknowledged(&consumer, self.previous.acknowledged.take(), own_last_ack);
        if activity == Activity::Pulling {
            progress.coverage = self.coverage_between_batches(&consumer, stream, acknowledged.stream_seq);
        }

        self.previous.acknowledged = Some(acknowledged);
        if activity != Activity::StandingBy
            && let Some(stream) = stream
        {
            self.previous.stream_last_seq = Some(stream.last_seq);
        }
        Ok(progress)
    }

    fn forget_position_if_recreated(&mut self, stream: Option<StreamSnapshot>) {
        let created = stream.and_then(|stream| stream.created);
        if self.previous.stream_created.is_some() && self.previous.stream_created != created {
            self.forget_position();
        }
        self.previous.stream_created = created;
    }

    /// Returns the sequences that the consumer has moved past without a batch, and any deletion among them.
    fn coverage_between_batches(
        &self,
        consumer: &ConsumerInfo,
        stream: Option<StreamSnapshot>,
        last_acknowledged_seq: u64,
    ) -> Coverage {
        // A filtered consumer's floor may have moved past other subjects. The span includes those sequences, so that
        // the application does not take them for a hole. For any other consumer, it is an empty span at the floor.
        let floor = consumer.ack_floor.stream_seq;
        let after = if self.is_filtered { last_acknowledged_seq.min(floor) } else { floor };
        let mut span = span_of(SeqRange { after, through: floor });
        let mut coverage = Coverage::default();

        if let Some(stream) = stream {
            if !self.is_filtered_and_keeping_up() {
                coverage.deletions.extend(stream.deletion(self.reading_at(floor)));
            }

            // The span also covers the sequences above the floor that will never be delivered.
            span.until = span.until.max(self.first_deliverable(consumer, stream));
            let stream_end = position_after(stream.last_seq.max(floor));
            span = span.with_end(stream_end);
        }

        coverage.spans.push(span);
        coverage
    }

    /// Returns the position below which the stream holds nothing more for the consumer.
    fn first_deliverable(&self, consumer: &ConsumerInfo, stream: StreamSnapshot) -> Position {
        // Deleted messages will never be delivered.
        let oldest_kept = Position::new(stream.first_seq);

        // If a filtered consumer has nothing left, the rest of the stream has other subjects. The consumer counts new
        // messages with a delay, so that is certain only up to where the stream ended at the previous refresh.
        let is_drained = consumer.num_pending == 0 && consumer.num_ack_pending == 0;
        match self.previous.stream_last_seq {
            Some(previous_last_seq) if self.is_filtered && is_drained => {
                oldest_kept.max(position_after(previous_last_seq.min(stream.last_seq)))
            }
            _ => oldest_kept,
        }
    }

    /// Whether the consumer is filtered, and ran out of messages a moment ago. It had then read all messages of its own
    /// subjects, so whatever the stream deletes is taken to be of other subjects, and is not reported.
    fn is_filtered_and_keeping_up(&self) -> bool {
        self.is_filtered && self.drained_at.is_some_and(|at| at.elapsed() < KEEPING_UP_WINDOW)
    }
}

/// Returns the last message that any subscriber has acknowledged. The candidates are the floor, the result of the
/// `previous` refresh, and this subscriber's `own` last acknowledgement.
///
/// It is normally the floor, but deletions move the floor too. Suppose that message 10 was acknowledged as the
/// consumer's 7th delivery, and that a purge then deletes everything up to 50. The floor's `stream_seq` becomes 50, but
/// its `consumer_seq` stays 7. A known message with that `consumer_seq` is therefore still the last one.
fn last_acknowledged(
    consumer: &ConsumerInfo,
    previous: Option<Acknowledged>,
    own: Option<Acknowledged>,
) -> Acknowledged {
    let floor = Acknowledged {
        stream_seq: consumer.ack_floor.stream_seq,
        consumer_seq: consumer.ack_floor.consumer_seq,
        consumer_created: consumer.created.clone(),
    };

    match (previous, own) {
        (Some(previous), _) if previous.is_same_delivery(&floor) => previous,
        (_, Some(own)) if own.is_same_delivery(&floor) => own,
        _ => floor,
    }
}

fn span_of(range: SeqRange) -> Span {
    Span::new(PARTITION, Position::new(range.start()), Position::new(range.end()))
}

const fn position_after(stream_seq: u64) -> Position {
    Position::new(stream_seq + 1)
}
