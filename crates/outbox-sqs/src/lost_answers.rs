//! Whether the queue takes no events, or one of them fails: a 500 or a lost answer does not tell, but what became of others
//! does.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use outbox_core::{ErrorKind, Outcome, PublishError};

/// The relay charges an event that was sent alone and not answered when the check that follows is good. So that an outage
/// charges nobody, a check is bad after two lost answers in a row, without an event that was taken between them.
#[derive(Debug, Default)]
pub(crate) struct LostAnswers {
    in_a_row: AtomicU32,
    /// No check has been made since the last one.
    is_untold: AtomicBool,
}

impl LostAnswers {
    /// Notes what became of events that were sent together.
    pub(crate) fn note(&self, outcomes: &[Outcome]) {
        let is_lost = |outcome: &Outcome| outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unconfirmed);
        if outcomes.iter().any(Result::is_ok) {
            self.in_a_row.store(0, Ordering::Relaxed);
        } else if outcomes.iter().any(is_lost) {
            self.in_a_row.fetch_add(1, Ordering::Relaxed);
            self.is_untold.store(true, Ordering::Relaxed);
        }
    }

    /// What a check finds that is good otherwise. The next one is good again, so that events are tried.
    pub(crate) fn check(&self) -> Result<(), PublishError> {
        let lost = self.in_a_row.load(Ordering::Relaxed);
        if self.is_untold.swap(false, Ordering::Relaxed) && lost > 1 {
            let detail =
                format!("sqs is reachable, but has accepted no event since {lost} consecutive responses were lost");
            return Err(PublishError::new(ErrorKind::Unavailable, detail));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::Receipt;

    use super::*;

    #[test]
    fn an_event_that_fails_among_others_stands_out() {
        let (answers, lost) = (LostAnswers::default(), || Err(PublishError::new(ErrorKind::Unconfirmed, "")));
        for _ in 0..3 {
            answers.note(&[lost()]);
            assert!(answers.check().is_ok(), "the first one tells nothing");
            answers.note(&[lost(), lost()]);
            assert_eq!(answers.check().unwrap_err().kind(), ErrorKind::Unavailable);
            assert!(answers.check().is_ok(), "so that events are tried");
            answers.note(&[lost(), Ok(Receipt::confirmed())]);
            assert!(answers.check().is_ok());
        }
    }
}
