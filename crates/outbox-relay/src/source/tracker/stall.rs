//! Notices when messages wait at the broker although every call to it succeeds. No I/O.
//!
//! Receiving has stalled if messages have waited for [`STALL_TIMEOUT`], with no sign that any process receives them.
//! There are three such signs: this process stores a batch, a stored position changes, or the broker's cursor of
//! acknowledged messages moves in a partition.
//!
//! This does not notice a stalled SQS or RabbitMQ source beside a busy one, or messages that another RabbitMQ client
//! has prefetched.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::{Cursor, Log, Position, Progress, Span};
use tokio::time::Instant;

/// Messages that wait this long while none is received are a problem, whatever the cause.
pub(in crate::source) const STALL_TIMEOUT: Duration = Duration::from_mins(3);

/// How often the database is asked whether a stall has a harmless cause.
const CAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Stands in for a partition's name if the broker reports no partitions.
const WHOLE_SUBSCRIPTION: &str = "";

/// Detects the stalls of one subscription. The caller passes in the time.
#[derive(Debug, Default)]
pub(in crate::source) struct StallDetector {
    /// The stored position of each partition, as last read from the database.
    positions: BTreeMap<String, Position>,
    /// The partitions in which messages wait, with no sign that any process receives them.
    waiting: BTreeMap<String, Waiting>,
    /// The last sign that a process receives from any partition.
    last_received_at: Option<Instant>,
    last_cause_check_at: Option<Instant>,
}

impl StallDetector {
    /// Records the partitions in which messages wait. A partition's wait starts again whenever its cursor moves.
    pub(super) fn record_survey(&mut self, survey: &Progress, now: Instant) {
        let earlier = std::mem::take(&mut self.waiting);
        if survey.lag.is_none_or(|lag| lag == 0) {
            return;
        }

        // With several partitions, only the cursors show where the messages wait. With one, the lag is enough, and it
        // is more reliable: a filter or a deletion can leave the cursor behind although nothing waits.
        let partitions = match survey.logs.as_slice() {
            [] => vec![(WHOLE_SUBSCRIPTION, Cursor::Unknown)],
            [log] => vec![(log.partition.as_str(), log.cursor)],
            logs => logs.iter().filter(|log| is_behind(log)).map(|log| (log.partition.as_str(), log.cursor)).collect(),
        };

        for (partition, cursor) in partitions {
            let since = match earlier.get(partition) {
                Some(waiting) if waiting.cursor == cursor => waiting.since,
                _ => now,
            };
            self.waiting.insert(partition.to_owned(), Waiting { since, cursor });
        }
    }

    /// Records the stored positions. One that has changed shows that some process receives from its partition.
    pub(in crate::source) fn record_positions(&mut self, positions: BTreeMap<String, Position>, now: Instant) {
        for (partition, position) in &positions {
            if self.positions.get(partition) != Some(position) {
                self.record_receiving_from(partition, now);
            }
        }
        self.positions = positions;
    }

    /// Records that this process has stored messages from these ranges. A broker without positions reports no ranges.
    pub(in crate::source) fn record_stored(&mut self, spans: &[Span], now: Instant) {
        if spans.is_empty() {
            self.record_receiving_from_all(now);
        }

        for span in spans {
            self.record_receiving_from(&span.partition, now);
        }
    }

    /// Records a sign of receiving that names no partition, and therefore ends the wait in all of them.
    pub(in crate::source) fn record_receiving_from_all(&mut self, now: Instant) {
        self.waiting.clear();
        self.last_received_at = Some(now);
    }

    /// Records a sign that some process receives from `partition`, which ends the wait there.
    fn record_receiving_from(&mut self, partition: &str, now: Instant) {
        self.waiting.remove(partition);
        // If the survey has named no partitions, receiving from any of them ends the wait.
        self.waiting.remove(WHOLE_SUBSCRIPTION);
        self.last_received_at = Some(now);
    }

    /// Returns where messages have waited for too long, if anywhere.
    pub(in crate::source) fn find(&self, now: Instant) -> Option<Stall> {
        let (partition, _) = self.waiting.iter().find(|(_, waiting)| now - waiting.since >= STALL_TIMEOUT)?;

        let are_other_partitions_received = self.last_received_at.is_some_and(|at| now - at < STALL_TIMEOUT);
        Some(if are_other_partitions_received { Stall::Partition(partition.clone()) } else { Stall::Subscription })
    }

    /// Whether it is time to ask the database again if a stall has a harmless cause.
    pub(in crate::source) fn is_cause_check_due(&self, now: Instant) -> bool {
        self.last_cause_check_at.is_none_or(|at| now - at >= CAUSE_CHECK_INTERVAL)
    }

    pub(in crate::source) const fn record_cause_check(&mut self, now: Instant) {
        self.last_cause_check_at = Some(now);
    }

    /// Whether no positions are stored, so that they cannot show whether another process receives.
    pub(in crate::source) fn lacks_positions(&self) -> bool {
        self.positions.is_empty()
    }
}

/// Where messages have waited for [`STALL_TIMEOUT`].
#[derive(Debug, PartialEq, Eq)]
pub(in crate::source) enum Stall {
    Subscription,
    /// Other partitions are being received.
    Partition(String),
}

/// Messages have waited in a partition `since` this time, while its cursor has stayed at `cursor`.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    since: Instant,
    cursor: Cursor,
}

/// Whether the broker holds messages after the cursor. `log` has the bounds of what it holds for one partition.
fn is_behind(log: &Log) -> bool {
    let Cursor::At(next) = log.cursor else { return false };

    // The broker has deleted the messages before `log.start`, so they do not wait.
    let first_waiting = next.max(log.start);
    first_waiting < log.end
}
