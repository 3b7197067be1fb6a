//! Tracks how far a consumer group member has read each of its partitions. Performs no I/O.
//!
//! The application that stores the events also stores which offsets it has seen, so that it can detect lost messages. A
//! partition's offsets have holes, such as transaction markers and compacted records, which must not look like losses.
//! Each batch therefore covers a whole range of a partition, holes included. The range starts at the partition's
//! resume offset, where the last committed batch ended. If that is 10 and the batch has the records 12 and 13, it
//! covers 10..14. Once the application has stored it, the member commits 14, which becomes the new resume offset.
//!
//! This module also converts these to the broker-neutral types of `outbox_core`. There, an offset is a `Position`, a
//! covered range is a `Span`, and a `Log` describes a partition's bounds.

use std::collections::HashMap;

use krafka::ConsumerRecord;
use krafka::consumer::{ConsumerRebalanceListener, OffsetAndMetadata, TopicPartition};
use outbox_core::{Coverage, Cursor, Deletion, Log, Position, Progress, Span};
use parking_lot::Mutex;

use super::offsets::{Offsets, Topics};

/// The topic ID that a broker reports if it is too old to have any.
const NO_TOPIC_ID: u128 = 0;

/// A member's resume offsets, and the ranges that its last batch covers.
#[derive(Debug, Default)]
pub(super) struct Positions {
    /// The offset at which each partition's next range starts.
    resume_offsets: HashMap<TopicPartition, i64>,
    /// The range that the last batch covers in each partition.
    batch: HashMap<TopicPartition, CoveredRange>,
    /// The unread records that were found to be deleted while the last batch was received.
    deletions: Vec<Deletion>,
    /// Whether the last batch has records, and has been neither committed nor discarded. A batch without records can
    /// still cover a range of holes.
    has_uncommitted_records: bool,
}

impl Positions {
    pub(super) const fn has_uncommitted_records(&self) -> bool {
        self.has_uncommitted_records
    }

    /// Forgets the last batch, without moving the resume offsets.
    pub(super) fn discard_batch(&mut self) {
        self.batch.clear();
        self.deletions.clear();
        self.has_uncommitted_records = false;
    }

    /// Sets the resume offset of each newly assigned partition to the group's committed offset, if it has one. The
    /// offset of the first record that arrives cannot serve instead, because a hole can precede it.
    pub(super) fn on_assigned(&mut self, partitions: Vec<TopicPartition>, committed: &HashMap<TopicPartition, i64>) {
        for partition in partitions {
            match committed.get(&partition) {
                Some(offset) => self.resume_offsets.insert(partition, *offset),
                None => self.resume_offsets.remove(&partition),
            };
        }
    }

    pub(super) fn set_resume_offset(&mut self, partition: TopicPartition, offset: i64) {
        self.resume_offsets.insert(partition, offset);
    }

    /// Records that a partition restarts at its `earliest` offset. `invalid_offset` is the out-of-range offset that the
    /// client tried to read, or `None` if the group had no offset.
    pub(super) fn on_restart(&mut self, partition: TopicPartition, invalid_offset: Option<i64>, earliest: i64) {
        let deletion = unread_deletion(&partition, invalid_offset, earliest);
        let resume_offset = match (&deletion, invalid_offset) {
            // Resume before the deleted offsets, so that the next range covers them and leaves no gap.
            (Some(_), Some(first_unread)) => first_unread,
            // The offset was beyond the partition's end, or the group had none.
            _ => earliest,
        };

        self.deletions.extend(deletion);
        self.set_resume_offset(partition, resume_offset);
    }

    /// Adds a record to the batch.
    pub(super) fn on_record(&mut self, record: &ConsumerRecord) {
        let partition = TopicPartition::new(&*record.topic, record.partition);
        let mut next = OffsetAndMetadata::new(record.offset + 1);
        next.leader_epoch = record.leader_epoch;
        self.has_uncommitted_records = true;

        if let Some(covered) = self.batch.get_mut(&partition) {
            covered.next = next;
            return;
        }

        // A new range starts at the resume offset, and in any case includes this record.
        let from = match self.resume_offsets.get(&partition) {
            Some(resume_offset) => record.offset.min(*resume_offset),
            None => record.offset,
        };
        self.batch.insert(partition, CoveredRange { from, next });
    }

    /// Records the offset that the client would fetch next, in a partition that has no record left to return. If that
    /// is past the resume offset, the batch covers everything up to it, including any holes and deleted offsets.
    pub(super) fn on_idle(&mut self, partition: TopicPartition, fetch_offset: i64) {
        let resume_offset = *self.resume_offsets.entry(partition.clone()).or_insert(fetch_offset);
        if fetch_offset <= resume_offset {
            return;
        }

        let next = OffsetAndMetadata::new(fetch_offset);
        if let Some(covered) = self.batch.get_mut(&partition) {
            covered.next = next;
        } else {
            self.batch.insert(partition, CoveredRange { from: resume_offset, next });
        }
    }

    /// Returns the offset at which each partition of the last batch began.
    pub(super) fn batch_starts(&self) -> impl Iterator<Item = (TopicPartition, i64)> {
        self.batch.iter().map(|(partition, covered)| (partition.clone(), covered.from))
    }

    /// Ends the batch, moves each resume offset to the end of its range, and returns those offsets to commit.
    pub(super) fn advance_past_batch(&mut self) -> HashMap<TopicPartition, OffsetAndMetadata> {
        let mut offsets = HashMap::with_capacity(self.batch.len());
        for (partition, covered) in self.batch.drain() {
            self.resume_offsets.insert(partition.clone(), covered.next.offset);
            offsets.insert(partition, covered.next);
        }

        self.discard_batch();
        offsets
    }

    /// Describes the offsets that the last batch covers.
    pub(super) fn coverage(&self, topics: &Topics) -> Coverage {
        let mut coverage = Coverage::default();
        coverage.deletions.clone_from(&self.deletions);

        for (partition, covered) in &self.batch {
            let span =
                Span::new(partition_name(partition), to_position(covered.from), to_position(covered.next.offset));
            coverage.spans.push(span);

            if let Some(identity) = topic_id(topics, partition) {
                coverage.identities.insert(partition_name(partition), identity);
            }
        }

        coverage
    }

    /// Describes the state between two batches: the [`group_progress`], and how far this member has read its `assigned`
    /// partitions. `reported` holds what the cluster reports for each partition.
    pub(super) fn progress(
        &self,
        topics: &Topics,
        reported: &HashMap<TopicPartition, Offsets>,
        assigned: &[TopicPartition],
    ) -> Progress {
        // Joining has already committed the offsets of a group that starts at the end.
        let mut progress = group_progress(topics, reported, NewGroupStart::Joined, assigned);

        for partition in assigned {
            let Some(&next) = self.resume_offsets.get(partition) else { continue };
            let Some(offsets) = reported.get(partition) else { continue };

            // An empty span tells the application that everything before `next` has been acknowledged.
            let empty_span = Span::new(partition_name(partition), to_position(next), to_position(next));
            let partition_end = to_position(offsets.end.max(next));
            progress.coverage.spans.push(empty_span.with_end(partition_end));
        }

        progress
    }
}

/// The range of one partition that the last batch covers.
#[derive(Debug)]
struct CoveredRange {
    from: i64,
    /// The offset after the range, in the form in which it is committed.
    next: OffsetAndMetadata,
}

/// The client's rebalance listener. It collects newly assigned partitions, whose resume offsets must be read again,
/// because another member may have read them meanwhile.
#[derive(Debug, Default)]
pub(super) struct Assignments(Mutex<Vec<TopicPartition>>);

impl Assignments {
    pub(super) fn take(&self) -> Vec<TopicPartition> {
        std::mem::take(&mut self.0.lock())
    }
}

impl ConsumerRebalanceListener for Assignments {
    async fn on_partitions_assigned(&self, partitions: &[TopicPartition]) {
        tracing::info!(partitions = partitions.len(), "the kafka consumer group has assigned partitions");
        self.0.lock().extend_from_slice(partitions);
    }

    async fn on_partitions_revoked(&self, _: &[TopicPartition]) {}
}

/// Where a group that has no offsets at all starts to read its partitions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NewGroupStart {
    /// This subscriber has joined the group, and reads from the beginning.
    Joined,
    Beginning,
    End,
}

/// Describes the whole group: the lag, each partition's bounds, and any unread records that were deleted. A subscriber
/// without `assigned` partitions is a standby.
pub(super) fn group_progress(
    topics: &Topics,
    reported: &HashMap<TopicPartition, Offsets>,
    new_group_start: NewGroupStart,
    assigned: &[TopicPartition],
) -> Progress {
    let mut progress = Progress::default();
    progress.can_rewind = true;
    progress.is_standby = assigned.is_empty();
    progress.lag = Some(reported.values().map(|offsets| offsets.lag()).sum());
    progress.logs = to_logs(topics, reported, new_group_start);

    for (partition, offsets) in reported {
        if let Some(deletion) = unread_deletion(partition, offsets.committed, offsets.start) {
            progress.coverage.deletions.push(deletion);
        }
    }
    progress
}

/// Returns a `Log` for each partition, with its bounds and where the group stands in it.
///
/// A partition without a committed offset is read from its start. A group without any offset is reported as missing,
/// with the position at which it would start, until this subscriber has joined it.
fn to_logs(topics: &Topics, reported: &HashMap<TopicPartition, Offsets>, new_group_start: NewGroupStart) -> Vec<Log> {
    let is_new_group = reported.values().all(|offsets| offsets.committed.is_none());

    let mut logs = Vec::with_capacity(reported.len());
    for (partition, &Offsets { start, end, committed }) in reported {
        let cursor = match committed {
            Some(offset) => Cursor::At(to_position(offset)),
            None if is_new_group && new_group_start == NewGroupStart::End => Cursor::Missing(to_position(end)),
            None if is_new_group && new_group_start == NewGroupStart::Beginning => Cursor::Missing(to_position(start)),
            None => Cursor::At(to_position(start)),
        };
        logs.push(Log {
            partition: partition_name(partition),
            identity: topic_id(topics, partition),
            start: to_position(start),
            end: to_position(end),
            cursor,
        });
    }
    logs
}

/// Returns the ID of the partition's topic, which changes if the topic is recreated. Old brokers have none.
pub(super) fn topic_id(topics: &Topics, partition: &TopicPartition) -> Option<String> {
    let topic = topics.get(&*partition.topic)?;
    if topic.id == NO_TOPIC_ID { None } else { Some(format!("{:032x}", topic.id)) }
}

/// Returns the range of unread records that the broker has deleted, if any. `next` is the first unread offset, and
/// `start` is the partition's earliest offset.
///
/// Compaction leaves the start offset as it is, so only retention and `DeleteRecords` can move it. It is therefore
/// certain that records were deleted. If `next` is unknown, the deletion has no start, and the application sees a loss
/// only if it has stored an earlier position.
fn unread_deletion(partition: &TopicPartition, next: Option<i64>, start: i64) -> Option<Deletion> {
    let has_deleted_unread = match next {
        Some(next) => next < start,
        // Any deleted record may have been unread.
        None => start > 0,
    };
    if !has_deleted_unread {
        return None;
    }

    let is_certain = true;
    Some(Deletion::new(partition_name(partition), next.map(to_position), to_position(start), is_certain))
}

/// Returns the name under which a partition's position is stored. It is unique, because a topic cannot contain a slash.
pub(super) fn partition_name(partition: &TopicPartition) -> String {
    format!("{}/{}", partition.topic, partition.partition)
}

fn to_position(offset: i64) -> Position {
    Position::new(u64::try_from(offset).unwrap_or_default())
}

/// Converts a stored position to an offset.
pub(super) fn to_offset(position: Position) -> i64 {
    i64::try_from(position.number()).unwrap_or(i64::MAX)
}
