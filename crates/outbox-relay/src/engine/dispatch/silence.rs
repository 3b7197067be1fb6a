//! Decides whether to check the health of a *silent* destination: one that has not failed, but has not responded for a
//! while either.

use tokio::time::Instant;

use super::calls::Calls;
use super::destination::{IfSilent, SILENT_AFTER};

/// The situations in which a silent destination gets a health check.
#[derive(Debug, Clone, Copy)]
pub(in crate::engine) struct ExtraChecks {
    /// While no call is in flight. The result decides which relay gets the events.
    pub(in crate::engine) while_idle: bool,
    /// While a call hangs. That is worthwhile only if another relay could take over.
    pub(in crate::engine) while_call_hangs: bool,
}

impl ExtraChecks {
    /// Returns what to do if the destination is silent now, with these calls in flight.
    pub(super) fn if_silent(self, calls: &Calls, now: Instant) -> IfSilent {
        let is_idle = calls.in_flight() == 0;
        let wants_check = if is_idle { self.while_idle } else { self.while_call_hangs && is_hanging(calls, now) };

        if wants_check { IfSilent::Check } else { IfSilent::Wait }
    }
}

/// Only a broker's calls count as hanging. Webhooks and a consumer's handlers may be slow, and a check would wait
/// behind their requests.
fn is_hanging(calls: &Calls, now: Instant) -> bool {
    calls.is_destination_a_broker() && now - calls.busy_since() >= SILENT_AFTER
}
