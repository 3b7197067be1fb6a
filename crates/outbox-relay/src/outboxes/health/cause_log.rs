//! Logs a failure once, however many outboxes it affects.
//!
//! If a server with 1,000 outboxes goes down, each of them has a problem with the code `DatabaseError`. Those problems
//! form one group, because they have the same cause, and each group gets one message.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::problems::Code;
use crate::problems::groups::Group;

/// How often the outboxes are examined.
const INTERVAL: Duration = Duration::from_secs(1);

/// How often a lasting failure is logged again.
const REPEAT: Duration = Duration::from_secs(60);

/// The most causes of one code that are logged at a time.
const MAX_CAUSES: usize = 10;

/// The problems that are logged here. Destinations and discovery log their own failures.
const CODES: [Code; 3] = [Code::DatabaseError, Code::NoRelay, Code::Stalled];

/// Remembers which failures have been logged.
#[derive(Debug, Default)]
pub(in crate::outboxes) struct CauseLog {
    /// When the problems were last examined.
    examined: Option<Instant>,
    /// The codes that have been logged, and that some outbox still has.
    logged: HashMap<Code, Logged>,
}

impl CauseLog {
    /// Logs what has changed, at most once per [`INTERVAL`]. Returns the number of messages, which the tests check.
    ///
    /// `find_groups` returns the current problems, grouped by cause.
    pub(in crate::outboxes) fn observe(&mut self, now: Instant, find_groups: impl FnOnce() -> Vec<Group>) -> usize {
        if self.examined.is_some_and(|examined| now - examined < INTERVAL) {
            return 0;
        }
        self.examined = Some(now);

        let groups = find_groups();
        let mut messages = 0;
        for code in CODES {
            let causes: Vec<_> = groups.iter().filter(|group| group.problem.code == code).take(MAX_CAUSES).collect();
            if causes.is_empty() {
                messages += self.log_recovery(code);
            } else {
                messages += self.log_failures(code, &causes, now);
            }
        }

        messages
    }

    /// Logs the end of a failure that was logged. Returns the number of messages.
    fn log_recovery(&mut self, code: Code) -> usize {
        if self.logged.remove(&code).is_none() {
            return 0;
        }

        tracing::info!(code = code.as_str(), "all outboxes have recovered");
        1
    }

    /// Logs each cause of a code, if the code is new, has more causes than before, or was last logged [`REPEAT`] ago.
    /// Returns the number of messages.
    fn log_failures(&mut self, code: Code, causes: &[&Group], now: Instant) -> usize {
        if let Some(last) = self.logged.get(&code)
            && now - last.at < REPEAT
            && causes.len() <= last.causes
        {
            return 0;
        }
        self.logged.insert(code, Logged { at: now, causes: causes.len() });

        for group in causes {
            tracing::warn!(
                code = code.as_str(),
                outboxes = group.outboxes.len(),
                outbox = group.outboxes.first(),
                error = &group.problem.cause,
                "outboxes are failing; retrying"
            );
        }
        causes.len()
    }
}

/// When a code was last logged, and with how many causes.
#[derive(Debug)]
struct Logged {
    at: Instant,
    causes: usize,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::Problem;

    #[test]
    fn lasting_failure_of_many_outboxes_is_logged_once_a_minute() {
        let (mut log, start) = (CauseLog::default(), Instant::now());
        let group = Group { problem: Problem::new(Code::DatabaseError, "refused"), outboxes: vec![String::new(); 30] };
        let failing = (0..120).map(|second| log.observe(start + INTERVAL * second, || vec![group.clone()]));
        assert_eq!(failing.sum::<usize>(), 2);
        assert_eq!([120, 121].map(|second| log.observe(start + INTERVAL * second, Vec::new)), [1, 0]);
    }
}
