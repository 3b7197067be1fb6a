//! Decides when an outbox is probed again after a probe, so that no commit goes unnoticed. No I/O.
//!
//! An outbox's commits send notifications only while some process holds its doorbell lock. Probes follow one of two
//! clocks, the frequent polls or the rare sweeps:
//!
//! | The outbox | Its next probe | Why |
//! |---|---|---|
//! | No process holds its lock | A poll | Its commits do not notify. The lock is tried after each probe. |
//! | Its lock is held | A sweep | Scheduled events do not notify, and the holder may die. |
//! | Its relay runs here | A sweep | The relay reads after each notification, and polls while the lock is free. |

use std::time::Duration;

use outbox_core::Backoff;
use tokio::time::Instant;

use super::Mode;
use super::entry::Entry;
use super::next_probe::NextProbe;
use super::pace::Pace;
use crate::outboxes::probe::{Probe, ProbeKind};

/// The shortest time between probes of an outbox, if the process only observes and starts no relays.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(5);

/// The delay between probes of an outbox that cannot be read.
const FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

/// After more consecutive failed probes than this, an outbox also waits at least until the next sweep.
const MAX_RETRIES_BEFORE_SWEEP: u32 = 3;

/// The probe schedule of one database. Both clocks slow down as its `outbox_count` grows.
#[derive(Debug)]
pub(super) struct Schedule {
    pace: Pace,
    mode: Mode,
}

impl Schedule {
    /// `interval` is the shortest time between polls of an outbox.
    pub(super) const fn new(interval: Duration, mode: Mode, now: Instant) -> Self {
        Self { pace: Pace { interval, started: now }, mode }
    }

    /// Returns the probe that follows a successful `probe`, whose result has already been applied to `entry`.
    pub(super) fn after_success(&self, entry: &Entry, probe: &Probe, outbox_count: usize, now: Instant) -> NextProbe {
        // A quick probe only confirms that an outbox is still empty. It does not show whether the outbox's relay still
        // runs in another process.
        let needs_full_probe = probe.has_events() || entry.state.is_elsewhere();
        let kind = if needs_full_probe { ProbeKind::Full } else { ProbeKind::Quick };

        let next_poll = self.pace.next_poll(outbox_count, now);
        let next_sweep = self.pace.next_sweep(outbox_count, now);
        if self.mode == Mode::Observe {
            return NextProbe::routine(next_sweep.max(now + OBSERVE_INTERVAL), kind);
        }

        let at = if entry.commits_notify() || entry.state.is_awake() { next_sweep } else { next_poll };
        let mut next = NextProbe::routine(at, kind);

        // The outbox has a retry or a scheduled event that is not due yet.
        if let Some(due_in) = probe.due_in {
            next.no_later_than(now + due_in);
        }

        // A lock is tried only after a probe. If it may not be tried yet, a probe must run as soon as it may.
        if entry.is_lock_suspended(now) {
            next.no_later_than(entry.lock.not_before);
        }
        next
    }

    /// Returns when to probe an outbox again after this many consecutive `failures`.
    pub(super) fn after_failure(&self, failures: u32, outbox_count: usize, now: Instant) -> Instant {
        let retry_at = now + FAILURE_BACKOFF.delay(failures);
        if failures > MAX_RETRIES_BEFORE_SWEEP {
            return retry_at.max(self.pace.next_sweep(outbox_count, now));
        }
        retry_at
    }
}
