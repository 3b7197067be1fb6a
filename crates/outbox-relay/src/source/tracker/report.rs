//! What a subscriber has reported about its broker, as the tracker keeps it for the next checkpoint. No I/O.
//!
//! - A *log* is the sequence of messages that the broker holds for one partition.
//! - A *span* is a range of a log that the subscriber has read, and a *deletion* is one that the broker has removed.
//! - A *survey* reads each log's bounds, and the subscription's place in it, from the broker.
//! - A *checkpoint* is a transaction that corrects the stored positions according to these reports.

use std::collections::BTreeMap;

use outbox_core::{Coverage, Cursor, Deletion, Log, Progress, Span};

use super::lineage;

/// The result of a survey.
#[derive(Debug)]
pub(super) struct Survey {
    /// By partition.
    pub(super) logs: BTreeMap<String, Log>,
    /// Whether the broker keeps messages after they were acknowledged.
    pub(super) keeps_messages: bool,
}

impl Survey {
    pub(super) fn of(progress: &Progress) -> Self {
        let mut logs = BTreeMap::new();
        for inferred in progress.coverage.spans.iter().filter_map(infer_log) {
            logs.insert(inferred.partition.clone(), inferred);
        }

        // A log that the subscriber reports replaces the inferred one.
        for reported in &progress.logs {
            logs.insert(reported.partition.clone(), reported.clone());
        }

        Self { logs, keeps_messages: progress.can_rewind }
    }
}

/// Infers a log from a span that has the log's end. A custom subscriber reports no more than that about its logs.
fn infer_log(span: &Span) -> Option<Log> {
    let partition = span.partition.clone();
    Some(Log { partition, identity: None, start: span.from, end: span.end?, cursor: Cursor::At(span.from) })
}

/// The ranges that the next checkpoint must account for. At first there are none, as after an empty batch.
#[derive(Debug, Default)]
pub(super) struct PendingRanges {
    /// Where `empty_spans` come from.
    pub(super) reported_by: Report,
    /// Spans that hold no message to store, so that a stored position may move over them.
    pub(super) empty_spans: Vec<Span>,
    /// The deletions of all reports since the last checkpoint.
    pub(super) deletions: Vec<Deletion>,
}

impl PendingRanges {
    /// Records the ranges of a survey, which receives no messages.
    pub(super) fn record_survey(&mut self, coverage: &Coverage) {
        self.reported_by = Report::Survey;
        self.empty_spans.clone_from(&coverage.spans);
        self.add_deletions(&coverage.deletions);
    }

    /// Records the ranges of a batch that is not stored yet. A checkpoint may move the stored positions only to where
    /// the batch starts, so each span is reduced to its first position.
    pub(super) fn record_batch(&mut self, coverage: &Coverage) {
        self.reported_by = Report::Batch;
        self.empty_spans = coverage.spans.iter().map(|span| Span::new(&span.partition, span.from, span.from)).collect();
        self.add_deletions(&coverage.deletions);
    }

    /// Forgets the deletions in each partition whose log has another identity than in the `earlier` survey. That log
    /// was recreated, and they are ranges of the old one.
    pub(super) fn forget_deletions_of_recreated_logs(
        &mut self,
        earlier: &BTreeMap<String, Log>,
        current: &BTreeMap<String, Log>,
    ) {
        self.deletions.retain(|Deletion { partition, .. }| {
            lineage::identity(earlier, partition) == lineage::identity(current, partition)
        });
    }

    fn add_deletions(&mut self, deletions: &[Deletion]) {
        for deletion in deletions {
            // A later report of the same deletion includes the earlier one.
            self.deletions.retain(|earlier| !is_same_deletion(earlier, deletion));
            self.deletions.push(deletion.clone());
        }
    }

    pub(super) fn empty_span_in(&self, partition: &str) -> Option<&Span> {
        self.empty_spans.iter().find(|span| span.partition == partition)
    }

    pub(super) fn deletions_in(&self, partition: &str) -> impl Iterator<Item = &Deletion> {
        self.deletions.iter().filter(move |deletion| deletion.partition == partition)
    }
}

/// The two ways in which a subscriber reports positions.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Report {
    Survey,
    #[default]
    Batch,
}

fn is_same_deletion(one: &Deletion, other: &Deletion) -> bool {
    one.partition == other.partition && one.from == other.from && one.is_certain == other.is_certain
}
