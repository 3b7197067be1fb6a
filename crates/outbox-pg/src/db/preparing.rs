//! Decides whether and how calls use prepared statements, from the outcomes of earlier calls. No I/O.
//!
//! Behind a transaction pooler, each call can reach another backend. A call that finds its statements there is a hit.
//! One that does not is a miss, and must be repeated.
//!
//! 1. Connections are assumed to be direct, until a miss or a change of backend reveals a pooler.
//! 2. A miss starts a warm-up, in which the next few calls prepare whatever their backend lacks.
//! 3. If the pooler refuses `PREPARE`, or misses are too frequent, preparing pauses for ten minutes.
//!
//! Capture and consumers bind event data, which needs the driver's statements instead. They prepare those only after
//! comparing the backends of two connections has shown no pooler.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long statements are sent unprepared, once preparing has failed or has not paid off.
const PAUSE: Duration = Duration::from_secs(600);

/// A miss costs an error in the server's log. It is offset by this many hits.
const HITS_PER_MISS: u32 = 10;

/// Preparing pauses after this many misses that were not offset. A pooler's backends each cause a few.
const MAX_MISSES: u32 = 100;

/// The length of a warm-up. One call is not enough, because the pooler can give the repeated call to another backend
/// than the one that lacked the statement.
const WARM_UP_CALLS: u32 = 16;

/// Selects the [`Mode`] of each call on one database's connections.
#[derive(Debug, Default)]
pub(crate) struct ModeSelector(Mutex<State>);

impl ModeSelector {
    /// Returns how to send the next read of events.
    pub(crate) fn mode_for_read(&self, now: Instant) -> Mode {
        let state = self.0.lock();
        match state.paused_until {
            Some(until) if now < until => Mode::Unprepared,
            _ if state.warm_up_calls > 0 => Mode::WarmingUp,
            _ if state.is_pooled => Mode::Pooled,
            _ => Mode::Direct,
        }
    }

    /// Returns how to send any other call. It stays unprepared until a read has shown that `PREPARE` works, so that
    /// only a read fails if it is refused.
    pub(crate) fn mode_for_non_read(&self, now: Instant) -> Mode {
        let has_worked = self.0.lock().has_worked;
        if has_worked { self.mode_for_read(now) } else { Mode::Unprepared }
    }

    pub(crate) fn is_pooled(&self) -> bool {
        self.0.lock().is_pooled
    }

    pub(crate) fn record_pooler(&self) {
        self.0.lock().is_pooled = true;
    }

    /// Records that a prepared statement was executed.
    pub(crate) fn record_hit(&self) {
        let mut state = self.0.lock();
        state.has_worked = true;

        // A call in a warm-up cannot miss, so it offsets nothing.
        if state.warm_up_calls > 0 {
            state.warm_up_calls -= 1;
        } else {
            state.debt = state.debt.saturating_sub(1);
        }
    }

    /// Records that a backend did not have the expected statements, which reveals a pooler. A pooler that resets its
    /// sessions causes a miss after every warm-up, which eventually pauses preparing.
    pub(crate) fn record_miss(&self, now: Instant) {
        let mut state = self.0.lock();
        state.is_pooled = true;
        state.warm_up_calls = WARM_UP_CALLS;

        state.debt += HITS_PER_MISS;
        if state.debt >= MAX_MISSES * HITS_PER_MISS {
            state.debt = 0;
            state.paused_until = Some(now + PAUSE);
        }
    }

    /// Records any other failure of a call with prepared statements.
    ///
    /// Preparing pauses if it may be the cause. That is so if it has never worked, because some poolers refuse
    /// `PREPARE` or close the connection. It is also so if a warm-up was denied, because a warm-up needs PL/pgSQL.
    pub(crate) fn record_failure(&self, now: Instant, failure: Failure) {
        let mut state = self.0.lock();
        let is_warm_up_denied = failure == Failure::SyntaxOrAccess && state.warm_up_calls > 0;
        if !state.has_worked || is_warm_up_denied {
            state.paused_until = Some(now + PAUSE);
        }
    }
}

/// How the statements of the next call are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Each connection seems to have its own backend, so it prepares each statement once.
    Direct,
    /// Connections share backends. A call executes its statements in the hope that they exist.
    Pooled,
    /// A backend has just lacked a statement, so each call prepares those that are missing.
    WarmingUp,
    /// Statements are sent in full, and planned each time.
    Unprepared,
}

/// Why a call with prepared statements failed, if not by a miss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The SQLSTATE class that includes a missing privilege or object.
    SyntaxOrAccess,
    Other,
}

#[derive(Debug, Default)]
struct State {
    is_pooled: bool,
    /// A prepared statement has been executed, so `PREPARE` is not refused.
    has_worked: bool,
    /// The number of hits that would offset all misses.
    debt: u32,
    /// The number of calls that remain of a warm-up.
    warm_up_calls: u32,
    paused_until: Option<Instant>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preparing_pauses_only_if_statements_keep_disappearing() {
        let (selector, now) = (ModeSelector::default(), Instant::now());
        assert_eq!(selector.mode_for_read(now), Mode::Direct);
        selector.record_pooler();
        for _ in 0..1_000 {
            selector.record_miss(now);
            assert_eq!(selector.mode_for_read(now), Mode::WarmingUp);
            (0..WARM_UP_CALLS + HITS_PER_MISS).for_each(|_| selector.record_hit());
        }
        assert_eq!(selector.mode_for_read(now), Mode::Pooled);
        for _ in 0..MAX_MISSES {
            selector.record_miss(now);
            (0..WARM_UP_CALLS).for_each(|_| selector.record_hit());
        }
        assert_eq!([now, now + PAUSE].map(|now| selector.mode_for_read(now)), [Mode::Unprepared, Mode::Pooled]);
    }

    #[test]
    fn failed_warm_up_pauses_only_if_it_was_denied() {
        let (selector, now) = (ModeSelector::default(), Instant::now());
        selector.record_hit();
        selector.record_miss(now);
        selector.record_failure(now, Failure::Other);
        assert_eq!(selector.mode_for_read(now), Mode::WarmingUp);
        selector.record_failure(now, Failure::SyntaxOrAccess);
        assert_eq!(selector.mode_for_read(now), Mode::Unprepared);
    }

    #[test]
    fn failure_counts_as_a_refusal_only_if_preparing_has_never_worked() {
        let (selector, now) = (ModeSelector::default(), Instant::now());
        assert_eq!(selector.mode_for_non_read(now), Mode::Unprepared);
        selector.record_failure(now, Failure::Other);
        assert_eq!(selector.mode_for_read(now), Mode::Unprepared);
        selector.record_hit();
        selector.record_failure(now + PAUSE, Failure::SyntaxOrAccess);
        assert_eq!(selector.mode_for_read(now + PAUSE), Mode::Direct);
        assert_eq!(selector.mode_for_non_read(now + PAUSE), Mode::Direct);
    }
}
