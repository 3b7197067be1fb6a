//! Decides when the relay of one outbox among many should stop, because another process serves the outbox.
//!
//! A relay stays while it owns buckets, or can expect to get some.

use std::time::Duration;

use outbox_pg::unstable::Candidate;
use tokio::time::Instant;

use super::relay_status::{awaits_store, has_failing_peer, has_fault, is_owner, is_standby};
use crate::{RelayHealth, RouteHealth};

/// How long a relay stays after it has learned that it gets no buckets.
const LEAVE_AFTER: Duration = Duration::from_millis(2_500);

/// Tracks whether a relay owns buckets of its outbox, or can expect some.
pub(super) struct Ownership {
    /// Whether the relay had yielded at the previous tick.
    had_yielded: bool,
    /// Whether the relay has yielded, and expects to get its buckets back. That takes a lease renewal of each relay,
    /// which can be longer than [`LEAVE_AFTER`].
    awaits_return: bool,
    /// When the relay last owned or expected buckets.
    unowned_since: Instant,
}

impl Ownership {
    pub(super) fn new() -> Self {
        Self { had_yielded: false, awaits_return: false, unowned_since: Instant::now() }
    }

    /// Takes in the relay's current state, and returns whether it should leave the outbox to another process. It is
    /// called once per second.
    pub(super) fn should_leave(&mut self, health: &RelayHealth, candidate: &Candidate, has_yielded: bool) -> bool {
        // A relay also stops yielding while it still fails, if its peer has become idle and left. It must then leave
        // too. If it kept the outbox, the next event would wait here instead of waking the process that works.
        let has_stopped_yielding = self.had_yielded && !has_yielded;
        if has_stopped_yielding && health.routes().iter().any(fails_alone) {
            return true;
        }
        self.had_yielded = has_yielded;

        // A relay waits for its buckets from the time that it yields until it has them back or is outranked. A standby
        // relay, whose routes differ from the active ones, cannot expect any.
        let is_standby = is_standby(health);
        let still_waits = self.awaits_return && !is_owner(health) && !candidate.is_outranked();
        self.awaits_return = !is_standby && (has_yielded || still_waits);

        if self.awaits_return || is_owner(health) || health.routes().iter().any(may_get_buckets) {
            self.unowned_since = Instant::now();
        }
        self.unowned_since.elapsed() >= LEAVE_AFTER
    }
}

/// Whether this relay is the only one that cannot deliver on the route.
fn fails_alone(route: &RouteHealth) -> bool {
    has_fault(route) && !has_failing_peer(route)
}

/// Whether the route has yet to learn if it gets buckets. It may be waiting for the database, or for a failing peer to
/// yield.
fn may_get_buckets(route: &RouteHealth) -> bool {
    let status = route.status();
    if status.store_error.is_some() {
        return true;
    }
    if status.standby.is_some() {
        return false;
    }

    awaits_store(route) || (has_failing_peer(route) && !has_fault(route))
}
