//! Shows a pipeline's state to operators and to the other relays.

use crate::engine::context::Context;
use crate::engine::lease::Lease;
use crate::telemetry::LiveGauges;

/// The states that others must learn of quickly.
///
/// They see only the report that was stored with the last renewal of the lease, so a change causes an early renewal.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// Whether there is a sign that this relay cannot deliver. Another relay may then have to take over.
    has_fault: bool,
    /// Whether an event that may have crashed a relay is being published alone, or waits for that.
    has_crash_suspect: bool,
}

impl Announcements {
    /// Announces a fault that has just appeared.
    pub(super) fn renew_on_new_fault(&mut self, has_fault: bool, lease: &mut Lease) {
        if has_fault && !self.has_fault {
            lease.renew_soon();
        }
        self.has_fault = has_fault;
    }

    /// Announces that there now is a crash suspect, or that there no longer is one.
    pub(super) fn update_crash_suspect(&mut self, has_crash_suspect: bool, cx: &mut Context<'_>, lease: &mut Lease) {
        if has_crash_suspect != self.has_crash_suspect {
            self.has_crash_suspect = has_crash_suspect;
            cx.reporter.set_isolates_crash(has_crash_suspect);
            lease.renew_soon();
        }
    }
}

/// Sets the gauges of events in the pipeline. `rejected_writes` counts the outcomes that the database refuses to store.
pub(super) fn update_gauges(cx: &Context<'_>, rejected_writes: usize) {
    let gauges = &cx.reporter.gauges;

    LiveGauges::set(&gauges.in_flight, cx.window.events());
    // A buffered event is stuck if it may wait for long, such as for a retry or a paused topic.
    LiveGauges::set(&gauges.waiting, cx.buffer.stuck().events);
    LiveGauges::set(&gauges.spilled_aggregates, cx.buffer.spilled_aggregates());
    LiveGauges::set(&gauges.refused_write_backs, rejected_writes);
}
