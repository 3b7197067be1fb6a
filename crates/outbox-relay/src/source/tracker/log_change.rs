//! Finds out whether a partition's stream or topic was recreated or truncated. No I/O.
//!
//! The watermark is read after the survey, and another process may have moved it in between. A watermark that does not
//! fit the survey therefore proves a change only if it did not fit before the survey either.

use outbox_core::{Cursor, Log, Position};
use outbox_pg::unstable::Watermark;

/// What a survey shows about the log that a watermark is for.
pub(super) enum LogChange {
    /// The watermark is still a position in the log.
    None,
    /// The log was recreated or truncated.
    Replaced { reset_to: Position },
    /// The survey and the watermark disagree, but the survey may just be out of date.
    Uncertain,
}

impl LogChange {
    /// Compares a watermark with a survey. `watermark_before_survey` is the watermark that this process knew before it
    /// asked the broker, if it knew one.
    pub(super) fn detect(watermark: &Watermark, watermark_before_survey: Option<&Watermark>, surveyed: &Log) -> Self {
        // The earlier position says something about the current one only if both are in the same log.
        let position_before_survey = match watermark_before_survey {
            Some(earlier) if log_identity(earlier) == log_identity(watermark) => Some(earlier.stored_until),
            _ => None,
        };

        if is_for_other_log(watermark, surveyed) {
            Self::for_other_identity(position_before_survey, surveyed)
        } else if watermark.stored_until > surveyed.end {
            Self::for_watermark_beyond_end(position_before_survey, surveyed)
        } else {
            Self::None
        }
    }

    const fn for_other_identity(position_before_survey: Option<Position>, surveyed: &Log) -> Self {
        let was_in_its_log_before_survey = position_before_survey.is_some();
        if was_in_its_log_before_survey {
            return Self::Replaced { reset_to: surveyed.start };
        }

        // Another process may have moved the watermark to a newer log than the survey saw.
        Self::Uncertain
    }

    fn for_watermark_beyond_end(position_before_survey: Option<Position>, surveyed: &Log) -> Self {
        let was_beyond_end_before_survey = position_before_survey.is_some_and(|position| position > surveyed.end);
        if was_beyond_end_before_survey {
            return Self::Replaced { reset_to: position_after_truncation(surveyed) };
        }

        // Another process may have stored newer messages since the survey. That is harmless, unless the subscription
        // does not exist: it would be created at the watermark, which may not be a position in this log.
        if is_subscription_missing(surveyed) { Self::Uncertain } else { Self::None }
    }
}

/// Returns the identity of the log in which the watermark is a position, if that was stored.
pub(super) fn log_identity(watermark: &Watermark) -> Option<&str> {
    watermark.log.as_deref()
}

/// Whether the watermark is known to be a position in another log than `surveyed`.
pub(super) fn is_for_other_log(watermark: &Watermark, surveyed: &Log) -> bool {
    match (log_identity(watermark), surveyed.identity.as_deref()) {
        (Some(stored_identity), Some(surveyed_identity)) => stored_identity != surveyed_identity,
        _ => false,
    }
}

/// Whether the subscription does not exist at the broker.
pub(super) const fn is_subscription_missing(surveyed: &Log) -> bool {
    matches!(surveyed.cursor, Cursor::Missing(_))
}

/// Returns where a watermark that is beyond the end of a truncated log goes back to.
fn position_after_truncation(truncated: &Log) -> Position {
    match truncated.cursor {
        // It follows the subscription, but stays within the log.
        Cursor::At(next) => next.min(truncated.end),
        // There is no subscription, so nothing shows that any of the remaining messages was read.
        Cursor::Missing(_) => truncated.start,
        // The subscription's place is unknown, so the watermark goes back only as far as it must.
        Cursor::Unknown => truncated.end,
    }
}
