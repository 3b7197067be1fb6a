//! When and how an outbox is next probed. No I/O.
//!
//! A catch-up probe looks for a commit for which no further notification will come, so it goes before routine ones. The
//! commit may have happened before commits began to notify, or this process may have left it to another one.

use tokio::time::Instant;

use crate::outboxes::probe::ProbeKind;

/// The next probe of one outbox.
#[derive(Debug)]
pub(super) struct NextProbe {
    at: Instant,
    kind: ProbeKind,
    is_catch_up: bool,
}

impl NextProbe {
    /// Returns the probe of an outbox about which nothing is known yet.
    pub(super) const fn first(now: Instant) -> Self {
        Self { at: now, kind: ProbeKind::Full, is_catch_up: true }
    }

    pub(super) const fn routine(at: Instant, kind: ProbeKind) -> Self {
        Self { at, kind, is_catch_up: false }
    }

    pub(super) const fn at(&self) -> Instant {
        self.at
    }

    pub(super) const fn kind(&self) -> ProbeKind {
        self.kind
    }

    pub(super) const fn is_catch_up(&self) -> bool {
        self.is_catch_up
    }

    /// Moves the probe to `at`, whether that is earlier or later.
    pub(super) const fn set_time(&mut self, at: Instant) {
        self.at = at;
    }

    /// Moves the probe to `at`, unless it is due even earlier.
    pub(super) fn no_later_than(&mut self, at: Instant) {
        self.at = self.at.min(at);
    }

    pub(super) const fn mark_full(&mut self) {
        self.kind = ProbeKind::Full;
    }

    pub(super) const fn mark_catch_up(&mut self) {
        self.is_catch_up = true;
    }
}
