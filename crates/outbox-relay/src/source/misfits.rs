//! Reports that a source's messages do not fit its format or mapping.

use std::time::Duration;

use outbox_core::Delivery;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::clash::Clash;
use crate::problems::{Code, Problem};

/// This many undecodable messages in a row point to the settings, and not to a stray message.
const UNDECODABLE_STREAK: u64 = 100;

/// How long a problem is reported after the last message that showed it. Without a limit, a source that receives no
/// more messages would stay unready forever.
const LINGER: Duration = Duration::from_mins(15);

/// A mapping function's error can have any length.
const MAX_REASON_CHARS: usize = 400;

/// The recent signs that a subscription's settings are wrong: undecodable messages, and events that share an ID.
#[derive(Debug, Default)]
pub(super) struct MappingProblems(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The number of undecodable messages in a row.
    streak: u64,
    /// Why the last of them was undecodable.
    reason: String,
    last_undecodable: Option<Instant>,
    last_clash: Option<(Clash, Instant)>,
}

impl MappingProblems {
    /// Counts an undecodable message. A decoded event ends the streak, and so does a skipped message, which is `None`.
    pub(super) fn record_message(&self, delivery: Option<&Delivery>) {
        let mut state = self.0.lock();
        let Some(Delivery::Undecodable(message)) = delivery else {
            state.streak = 0;
            return;
        };

        state.streak += 1;
        state.reason = message.reason.chars().take(MAX_REASON_CHARS).collect();
        state.last_undecodable = Some(Instant::now());

        if state.streak == UNDECODABLE_STREAK {
            tracing::error!(error = state.reason.as_str(), "{UNDECODABLE_STREAK} messages in a row were undecodable");
        }
    }

    /// Records that different events had the same ID, and warns unless that has happened recently.
    pub(super) fn report_clash(&self, clash: Clash) {
        let previous = self.0.lock().last_clash.replace((clash, Instant::now()));

        let is_ongoing = previous.is_some_and(|(_, time)| is_recent(time));
        if !is_ongoing {
            tracing::warn!("{}", describe(clash));
        }
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let state = self.0.lock();
        let mut problems = Vec::new();

        if state.streak >= UNDECODABLE_STREAK && state.last_undecodable.is_some_and(is_recent) {
            let cause = format!("at least {UNDECODABLE_STREAK} in a row; in the last, {}", state.reason);
            problems.push(Problem::new(Code::MessagesUndecodable, cause));
        }

        if let Some((clash, time)) = state.last_clash
            && is_recent(time)
        {
            problems.push(Problem::new(Code::IdsShared, describe(clash)));
        }

        problems
    }
}

const fn describe(clash: Clash) -> &'static str {
    match clash {
        Clash::ReusedId => {
            "a producer gave different events one ID, so they are handled under derived IDs; give each its own ID, or \
             set `mapping.event_id`"
        }
        Clash::CopiedHeaders => "different messages have the headers of one event; set `mapping.always = true`",
    }
}

fn is_recent(time: Instant) -> bool {
    time.elapsed() < LINGER
}

#[cfg(test)]
mod tests {
    use outbox_core::{Headers, Undecodable};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streak_is_an_error_until_a_message_fits_or_the_source_is_quiet() {
        let problems = MappingProblems::default();
        let broken = Delivery::Undecodable(Undecodable::new("set `format`", Headers::new(), "".into()));
        let receive = |count: u64| (0..count).for_each(|_| problems.record_message(Some(&broken)));
        receive(UNDECODABLE_STREAK - 1);
        assert!(problems.problems().is_empty());
        receive(1);
        assert!(matches!(&problems.problems()[..], [one] if one.is_error() && one.cause.contains("set `format`")));
        problems.record_message(None);
        assert!(problems.problems().is_empty());

        receive(UNDECODABLE_STREAK);
        problems.report_clash(Clash::ReusedId);
        assert_eq!(problems.problems().len(), 2);
        tokio::time::advance(LINGER).await;
        assert!(problems.problems().is_empty());
    }
}
