//! Tracks how far a subscription's messages are stored, so that none is skipped unnoticed. The caller does the I/O.
//!
//! - A `Log` is the sequence of messages that the broker holds for one partition. Recreating it changes its identity.
//! - A watermark is the position in a log up to which the database has stored the messages, or recorded them as lost.
//! - A *survey* asks the broker for each log's identity and bounds, and for the subscription's place in it. It returns
//!   a `Progress`.
//! - A batch's `Coverage` has the spans of the log that it was read from, and the ranges that the broker deleted.
//! - A checkpoint is a transaction that compares the last survey or batch with the watermarks, and corrects them.
//!
//! Usually, a batch starts at its watermarks, and the statement that stores it also advances them. A checkpoint is
//! needed only after a survey, and for a batch that starts beyond a watermark or reports deletions. It has three steps:
//!
//! 1. [`Tracker::on_survey`] or [`Tracker::on_batch`] takes note of what the subscriber has reported.
//! 2. Inside the transaction, [`Tracker::propose`] decides how the watermarks change.
//! 3. After the commit, [`Tracker::adopt`] applies that decision here, and tells the caller what to do next.

mod batch_coverage;
mod creation;
mod first_watermark;
mod input;
mod lineage;
mod log_change;
mod own_watermarks;
mod partition;
mod proposal;
mod report;
mod rule;
mod schedule;
mod stall;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use outbox_core::{Coverage, Log, Position, Progress, Span, Start};
use outbox_pg::unstable::{Watermark, Watermarks};

use self::creation::Creation;
use self::input::Input;
pub(super) use self::lineage::{SubscriptionNames, continues};
pub(super) use self::partition::StaleSurvey;
pub(super) use self::proposal::{AfterCheckpoint, Proposal};
use self::report::{BrokerState, PendingRanges, Report};
use self::rule::Decision;
pub(super) use self::schedule::{AfterSurvey, Schedule};
pub(super) use self::stall::{STALL_TIMEOUT, Stall, StallDetector};

/// What one process of a consumer knows of a subscription's logs and watermarks.
#[derive(Debug)]
pub(super) struct Tracker {
    /// The subscription's name, and its former ones. A renamed subscription has watermarks under several names.
    names: SubscriptionNames,
    /// As of the last survey that succeeded.
    broker: BrokerState,
    /// Whether a survey or a batch was noted last. The next checkpoint compares the watermarks with that one.
    last_report: Report,
    /// What the next checkpoint must account for: deleted messages, and where the subscriber continues.
    pending: PendingRanges,
    /// The watermarks as of the last checkpoint, advanced by the batches that this process has stored since.
    cached_watermarks: Watermarks,
    /// Whether the broker is known to have positions, such as Kafka's offsets. Without them, no checkpoint is needed.
    has_positions: bool,
    /// Whether and where the subscription may be created, if it does not exist at the broker.
    creation: Creation,
}

impl Tracker {
    pub(super) fn new(names: SubscriptionNames) -> Self {
        Self {
            names,
            broker: BrokerState::default(),
            last_report: Report::Batch,
            pending: PendingRanges::default(),
            cached_watermarks: Watermarks::default(),
            has_positions: false,
            creation: Creation::new(),
        }
    }

    /// Takes note of what a survey has found, for the next checkpoint.
    pub(super) fn on_survey(&mut self, survey: &Progress) {
        self.last_report = Report::Survey;
        self.creation.on_survey(&survey.logs);
        self.has_positions |= shows_positions(survey);

        let earlier = std::mem::replace(&mut self.broker, BrokerState::of(survey));
        self.pending.forget_deletions_of_recreated_logs(&earlier.logs, &self.broker.logs);
        self.pending.record_survey(&survey.coverage);
    }

    /// Takes note of a batch that is about to be stored, in case it needs a checkpoint.
    pub(super) fn on_batch(&mut self, coverage: &Coverage) {
        self.last_report = Report::Batch;
        self.has_positions |= !coverage.spans.is_empty();
        self.pending.record_batch(coverage);
    }

    /// Decides how the watermarks that a checkpoint has just read must change.
    pub(super) fn propose(&self, all_watermarks: Watermarks) -> Proposal {
        let input =
            Input { all_watermarks: &all_watermarks, names: &self.names, broker: &self.broker, pending: &self.pending };

        let decision = match self.last_report {
            // This also detects a recreated or truncated log, whose watermark no longer fits the survey. But a
            // watermark that another process has moved since the survey may not fit either. The cached watermarks are
            // older than the survey, so they tell the two cases apart.
            Report::Survey => rule::decide_after_survey(&input, &self.cached_watermarks),
            Report::Batch => rule::decide_before_batch(&input),
        };
        Proposal { watermarks_as_read: all_watermarks, decision }
    }

    /// Applies a proposal whose transaction has committed.
    ///
    /// A proposal has no decision if the last survey has proved to be out of date. The checkpoint has then written
    /// nothing, and the caller must survey again.
    pub(super) fn adopt(&mut self, proposal: Proposal) -> AfterCheckpoint {
        // Do this even without a decision, so that the next survey is compared with watermarks from just before it.
        self.cached_watermarks = proposal.watermarks_as_read;

        let Ok(Decision { revision, rewind_positions, creation_positions }) = proposal.decision else {
            return AfterCheckpoint::StaleSurvey;
        };

        // The revision is what the checkpoint has written to the database. Repeat that on the cached watermarks.
        for changed_watermark in revision.watermarks {
            upsert(&mut self.cached_watermarks, changed_watermark);
        }

        // The checkpoint has recorded these. The rest of `pending` is replaced by the next survey or batch.
        self.pending.deletions.clear();

        // If the subscription is missing at the broker, the next receive call creates it at these positions.
        self.creation.on_checkpoint(creation_positions);

        if rewind_positions.is_empty() { AfterCheckpoint::Continue } else { AfterCheckpoint::Rewind(rewind_positions) }
    }

    /// Returns the coverage to store with a batch. Unlike the `reported` one, its spans leave out deleted messages, and
    /// it says which of the surveyed logs they belong to.
    ///
    /// Fails if the batch is from another log than the last survey saw, as after a topic was recreated. The caller must
    /// then discard the batch, and survey again.
    pub(super) fn coverage_to_store(&self, reported: &Coverage) -> Result<Coverage, StaleSurvey> {
        batch_coverage::to_store(reported, self.logs())
    }

    /// Advances the cached watermarks, as storing a batch has done in the database.
    pub(super) fn on_stored(&mut self, spans: &[Span]) {
        for watermark in self.cached_watermarks.rows.iter_mut().filter(|row| row.subscription == self.names.own) {
            if let Some(span) = spans.iter().find(|span| span.partition == watermark.partition) {
                watermark.stored_until = watermark.stored_until.max(span.until);
            }
        }
    }

    /// Whether a checkpoint must precede the next batch. Storing the batch could move a watermark past the deleted
    /// messages, and their loss would then never be recorded.
    pub(super) const fn has_unrecorded_deletions(&self) -> bool {
        !self.pending.deletions.is_empty()
    }

    /// Whether the last survey has found no subscription, and a checkpoint has since chosen where to create it.
    pub(super) const fn is_about_to_create_subscription(&self) -> bool {
        self.creation.has_chosen_positions()
    }

    /// Tells the next receive call whether and where to create the subscription, if it is missing at the broker.
    ///
    /// Positions that a checkpoint has chosen go out of date, so they are returned only once. The next call then
    /// returns `Start::Deferred`, which creates nothing.
    pub(super) fn take_creation_policy(&mut self) -> Start {
        self.creation.take_start()
    }

    pub(super) const fn has_positions(&self) -> bool {
        self.has_positions
    }

    /// Returns the logs by partition, as of the last survey.
    pub(super) const fn logs(&self) -> &BTreeMap<String, Log> {
        &self.broker.logs
    }

    /// Returns the stored position of each partition. What other processes have stored shows only after a checkpoint.
    pub(super) fn positions(&self) -> BTreeMap<String, Position> {
        // Of a partition's watermarks under the subscription's several names, the furthest one counts.
        let watermarks = lineage::furthest_watermarks(&self.names, &self.cached_watermarks, self.logs());
        watermarks.values().map(|watermark| (watermark.partition.clone(), watermark.stored_until)).collect()
    }
}

/// Any log, span or ability to rewind implies that the broker has positions.
fn shows_positions(survey: &Progress) -> bool {
    !survey.logs.is_empty() || !survey.coverage.spans.is_empty() || survey.can_rewind
}

/// Adds a watermark, in place of any with the same subscription and partition.
fn upsert(watermarks: &mut Watermarks, new: Watermark) {
    watermarks.rows.retain(|old| (&old.subscription, &old.partition) != (&new.subscription, &new.partition));
    watermarks.rows.push(new);
}
