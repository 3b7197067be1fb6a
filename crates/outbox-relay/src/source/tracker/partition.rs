//! Moves the stored position of one partition according to what the broker reports. No I/O.
//!
//! Every message before the watermark was stored, or was jumped over. A `Jump` moves the watermark over messages that
//! were not stored. Operators see it as a gap, or as a possible gap.
//!
//! A database that restarts, fails over or is restored can lose commits whose messages were already acknowledged.
//! Suppose that the watermark falls back from 130 to 100 in this way, and the log ends at 150:
//!
//! 1. The watermark names the former database server, so it is unchecked: any later message may have been lost.
//! 2. The next survey checks it. Only messages that exist by then can have been lost, so the watermark gets 150 as its
//!    `missing_until`, and names the current server.
//! 3. The subscription would go on at 130. While the watermark is below 150, it must rewind there instead.

use outbox_core::{Deletion, Log, Position, Span};
use outbox_pg::unstable::{Jump, JumpKind, Watermark};

use super::log_change::LogChange;

/// No database server has this name, so a watermark with it is unchecked on every server.
const NO_SERVER: &str = "";

/// One partition's watermark, and the changes to it that are yet to be written to the database.
pub(super) struct WatermarkDraft<'a> {
    pub(super) watermark: Watermark,
    pub(super) jumps: Vec<Jump>,
    /// Whether the watermark has started again, because the log was recreated or truncated.
    pub(super) was_reset: bool,
    conditions: Conditions<'a>,
}

impl<'a> WatermarkDraft<'a> {
    pub(super) const fn new(watermark: Watermark, conditions: Conditions<'a>) -> Self {
        Self { watermark, jumps: Vec::new(), was_reset: false, conditions }
    }

    /// Applies a survey of the log. `watermark_before_survey` is the watermark that this process knew before it asked
    /// the broker, if it knew one.
    pub(super) fn apply_survey(
        &mut self,
        surveyed: &Log,
        watermark_before_survey: Option<&Watermark>,
    ) -> Result<(), StaleSurvey> {
        match LogChange::detect(&self.watermark, watermark_before_survey, surveyed) {
            LogChange::None => {}
            LogChange::Replaced { reset_to } => self.reset(reset_to),
            LogChange::Uncertain => return Err(StaleSurvey),
        }

        if let Some(identity) = &surveyed.identity {
            self.set_log_identity(identity);
        }

        // The watermark is unchecked if the database server has changed, and also if it was reset above.
        if !self.is_checked() {
            self.set_checked(surveyed.end);
        }
        Ok(())
    }

    /// Moves the watermark to `position` in a log that was recreated or truncated.
    fn reset(&mut self, position: Position) {
        // The old log may have had messages after the watermark.
        self.record_gap_of_unknown_range();

        self.watermark.stored_until = position;
        self.was_reset = true;

        // Acknowledgements for the old log may have moved the subscription past unread messages of the new one. As
        // after a failover, it must then rewind.
        self.set_unchecked();
    }

    /// Records a possible gap as an empty range at the watermark.
    pub(super) fn record_gap_of_unknown_range(&mut self) {
        let from = self.watermark.stored_until;
        let partition = self.watermark.partition.clone();
        self.jumps.push(Jump { partition, from, until: from, kind: JumpKind::PossibleGap });
    }

    fn set_log_identity(&mut self, identity: &str) {
        self.watermark.log = Some(identity.to_owned());
    }

    fn is_checked(&self) -> bool {
        self.watermark.server == self.conditions.current_server
    }

    /// Records that only messages before `log_end` can have been lost before the current database server took over.
    fn set_checked(&mut self, log_end: Position) {
        self.watermark.server = self.conditions.current_server.to_owned();
        self.watermark.missing_until = Some(log_end);
    }

    /// Treats the watermark as after a failover: a subscription that is ahead of it must rewind.
    pub(super) fn set_unchecked(&mut self) {
        self.watermark.server = NO_SERVER.to_owned();
    }

    /// Whether it is certain that the database has lost no acknowledged message after the watermark.
    fn is_known_complete(&self) -> bool {
        self.is_checked() && self.watermark.missing_until.is_none_or(|until| until <= self.watermark.stored_until)
    }

    /// Moves the watermark past messages that the broker has deleted.
    pub(super) fn apply_deletion(&mut self, deletion: &Deletion) {
        match deletion.first_lost(Some(self.watermark.stored_until)) {
            // The messages from `first_lost` on were deleted unread.
            Some(first_lost) => {
                // The subscription has already passed the range `watermark..first_lost`, which is usually empty.
                self.follow_subscription(first_lost);

                // The range `first_lost..deletion.until` is lost.
                let kind = if deletion.is_certain { JumpKind::Gap } else { JumpKind::PossibleGap };
                self.jump_to(deletion.until, kind);
            }
            // No message is known to be lost. But the first batch will start after the deleted ones, and would seem to
            // leave a gap if the watermark stayed behind.
            None if precedes_first_batch(deletion) && self.is_known_complete() => self.advance_to(deletion.until),
            None => {}
        }
    }

    /// Whether the messages between the watermark and `span`, a range that has been read, must be received again.
    pub(super) fn must_rewind(&self, span: &Span) -> bool {
        span.from > self.watermark.stored_until && !self.is_known_complete()
    }

    /// Moves the watermark to the end of a range that has been read and had no messages. A range with messages moves
    /// the watermark only in the statement that stores them.
    pub(super) fn resume_after(&mut self, span: &Span) {
        self.follow_subscription(span.from);
        self.advance_to(span.until);
    }

    /// Moves the watermark to a position that the subscription has reached. The messages in between are a possible gap,
    /// unless it is normal for the subscription to be ahead and the database cannot have lost them.
    fn follow_subscription(&mut self, position: Position) {
        if self.conditions.expects_subscription_ahead && self.is_known_complete() {
            self.advance_to(position);
        } else {
            self.jump_to(position, JumpKind::PossibleGap);
        }
    }

    /// Moves the watermark forward without recording a jump. Does nothing if the watermark is already there.
    fn advance_to(&mut self, until: Position) {
        self.watermark.stored_until = self.watermark.stored_until.max(until);
    }

    /// Moves the watermark forward, and records the jump. Does nothing if the watermark is already there.
    pub(super) fn jump_to(&mut self, until: Position, kind: JumpKind) {
        let from = self.watermark.stored_until;
        if from < until {
            self.jumps.push(Jump { partition: self.watermark.partition.clone(), from, until, kind });
            self.watermark.stored_until = until;
        }
    }
}

/// What holds for all partitions of a subscription.
#[derive(Clone, Copy)]
pub(super) struct Conditions<'a> {
    /// Identifies the database server. It changes with every restart, failover and restore, and is never empty.
    pub(super) current_server: &'a str,
    /// Whether it is normal for the subscription to be ahead of the watermark. A broker that drops acknowledged
    /// messages moves the subscription by itself.
    pub(super) expects_subscription_ahead: bool,
}

/// The last survey may be out of date, so nothing can be decided without a new one.
#[derive(Debug)]
pub(in crate::source) struct StaleSurvey;

/// Whether the messages were deleted before this process had received any.
pub(super) const fn precedes_first_batch(deletion: &Deletion) -> bool {
    // `from` is the first position that it has not received, which it knows only once it has received something.
    deletion.from.is_none()
}
