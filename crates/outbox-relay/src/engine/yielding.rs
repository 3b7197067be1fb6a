//! Decides when a relay *yields*: leaves its buckets (its part of the route's events) to a relay that can deliver, and
//! when it takes them back. The pipeline calls [`Yielding::update`] after each lease renewal.
//!
//! | Word | Meaning |
//! |---|---|
//! | Fault | A reason why this relay delivers nothing |
//! | Refusal | A fault in which health checks pass but events fail, as with HTTP 401 |
//! | Handler | A consumer's code for one event type. One handler that is down is a refusal, even if the others work |
//! | Peer | Another relay with the same routes |
//! | Substitute | A relay that could deliver instead of this one |
//!
//! A peer *serves* if it takes buckets, *works* if it can deliver, *fails* if it reports a fault, and *publishes* if it
//! has delivered an event since its previous report.
//!
//! A relay has one of three roles:
//!
//! 1. It is `Serving` until it has had both a fault and a substitute, for [`YIELD_AFTER`] if it owns buckets.
//! 2. It has then `Yielded`, until the fault seems to be gone and a backoff is over, or no relay does better.
//! 3. Only sending an event shows whether a refusal is over, so after one it takes its buckets back `OnTrial`. It
//!    yields again at once if it fails, and is `Serving` if it delivers.
//!
//! The difficulty is a fault that all relays have. A relay that sends nothing seems to work, so the buckets would move
//! back and forth. [`Yielding`] therefore remembers the faults that have proved to be shared.
//!
//! The order of events does not depend on these decisions, because yielding ends the pipeline as an expired lease does.

use std::time::Duration;

use outbox_core::{Backoff, Peers, RouteReport};
use tokio::time::Instant;

use super::health::{Fault, FaultKind, HandlerOutage, Health};
use crate::telemetry::Reporter;

/// Long enough for an idle peer to check its own destination and report the result, so that an outage of all relays
/// moves nothing.
const YIELD_AFTER: Duration = Duration::from_secs(5);

/// Each failed return delays some events, so a relay waits longer every time.
const RETURN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

/// The backoff starts again once a relay has kept its buckets for this long.
const RESET_AFTER: Duration = Duration::from_secs(300);

/// How long no event may fail before a fault counts as gone.
const TRIAL: Duration = Duration::from_secs(30);

const SERVING: Role = Role::Serving { replaceable_since: None };

/// The role of a relay on one route. It is kept across leases.
#[derive(Debug)]
pub(super) struct Yielding {
    role: Role,
    substitute: Option<Substitute>,
    has_failing_peer: bool,
    backoff: ReturnBackoff,
    record: DeliveryRecord,

    /// The description of a paused topic that a working peer has reported too, so it is no fault of this relay.
    shared_topic_pause: Option<String>,
    /// This relay yielded because it was refused, the peer that took over was refused too, and no relay has delivered
    /// since. Whichever relay has the events is refused, so yielding again would only move them back and forth.
    were_all_refused: bool,
}

impl Yielding {
    pub(super) const fn new() -> Self {
        Self {
            role: SERVING,
            substitute: None,
            has_failing_peer: false,
            backoff: ReturnBackoff { yields_in_a_row: 0, returned_at: None },
            record: DeliveryRecord { deliveries: 0, failed_handler: None },
            shared_topic_pause: None,
            were_all_refused: false,
        }
    }

    pub(super) const fn has_yielded(&self) -> bool {
        matches!(self.role, Role::Yielded { .. })
    }

    /// Whether this relay must check its destination even while it is idle. A failing peer needs to know whether this
    /// relay could take over, and a relay that has yielded needs to know when it has recovered.
    pub(super) const fn needs_checks(&self) -> bool {
        self.has_failing_peer || self.has_yielded()
    }

    /// Chooses the role after a lease renewal.
    pub(super) fn update(&mut self, own: &Health, peers: &Peers, owns_buckets: bool, now: Instant) {
        // These compare with the previous renewal, so they come before any change.
        let has_delivered = self.record.has_delivered_since(own);
        let is_any_relay_failing = peers.any_fails || self.unresolved_fault(own).is_some();

        self.has_failing_peer = peers.any_fails;
        self.substitute = find_substitute(own, peers);
        self.record.update(own, is_any_relay_failing, now);

        // This comes before the choice of the role, because a fault that is shared is no reason to yield.
        self.update_shared_faults(own, peers, has_delivered);

        let renewal = Renewal { fault: self.current_unshared_fault(own), peers, owns_buckets, has_delivered, now };
        let next = self.next_role(renewal);
        self.change_role(next, renewal);
    }

    /// Forgets the shared faults that a delivery has ended, and looks for a new one.
    fn update_shared_faults(&mut self, own: &Health, peers: &Peers, has_delivered: bool) {
        if has_delivered || peers.any_publishes {
            self.were_all_refused = false;
        }
        if has_delivered {
            self.shared_topic_pause = None;
        }

        // If a working peer has paused the same topic for the same reason, the topic is at fault, and not this relay.
        // The cause of such a fault is the text with which every relay reports the paused topic.
        let Some(fault) = self.unresolved_fault(own) else { return };
        if peers.paused_topics.contains(&fault.cause) {
            self.shared_topic_pause = Some(fault.cause.clone());
            self.role = SERVING;
        }
    }

    fn next_role(&self, renewal: Renewal<'_>) -> Role {
        match &self.role {
            Role::Serving { replaceable_since } => self.next_when_serving(*replaceable_since, renewal),
            Role::Yielded { fault, backoff_since } => self.next_when_yielded(fault, *backoff_since, renewal),
            Role::OnTrial { fault, until } => self.next_when_on_trial(fault, *until, renewal),
        }
    }

    fn next_when_serving(&self, replaceable_since: Option<Instant>, renewal: Renewal<'_>) -> Role {
        let Some(current) = renewal.fault else { return SERVING };
        if !self.would_yielding_help(current, renewal) {
            return SERVING;
        }

        let since = replaceable_since.unwrap_or(renewal.now);
        if renewal.owns_buckets && renewal.now - since < YIELD_AFTER {
            return Role::Serving { replaceable_since: Some(since) };
        }

        Role::Yielded { fault: current.clone(), backoff_since: None }
    }

    /// `earlier` is the fault for which the relay has yielded.
    fn next_when_yielded(&self, earlier: &Fault, backoff_since: Option<Instant>, renewal: Renewal<'_>) -> Role {
        let Renewal { peers, now, .. } = renewal;

        let can_others_take_buckets = peers.any_serves || self.substitute.is_some();
        if can_others_take_buckets && let Some(current) = renewal.fault {
            // The current fault replaces the earlier one, except that an unreachable destination stays marked as such.
            return Role::Yielded { fault: current.clone().following(earlier), backoff_since: None };
        }

        // Either the fault has gone, or this relay must take the buckets back even with it. It first waits out its
        // backoff if another relay delivers meanwhile, or if it would only be refused like the others.
        let are_all_refused = self.are_all_refused(earlier, peers);
        let is_waiting_harmless = self.substitute.is_some() || are_all_refused;
        let backoff_since = backoff_since.unwrap_or(now);
        if is_waiting_harmless && self.backoff.is_running(backoff_since, now) {
            return Role::Yielded { fault: earlier.clone(), backoff_since: Some(backoff_since) };
        }

        // Health checks show when an unreachable destination is back, so only a refusal needs a trial.
        if !earlier.is_refusal() {
            return SERVING;
        }

        // A relay on trial is unready as soon as it has a substitute. If a handler is down on all relays and then
        // recovers, the first relay to succeed would thus make all others unready. So that case gets no trial.
        if earlier.handler.is_some() && are_all_refused {
            return SERVING;
        }

        Role::OnTrial { fault: earlier.clone(), until: now + TRIAL }
    }

    /// `earlier` is the fault for which the relay had yielded.
    fn next_when_on_trial(&self, earlier: &Fault, until: Instant, renewal: Renewal<'_>) -> Role {
        match renewal.fault {
            Some(current) if self.would_yielding_help(current, renewal) => {
                Role::Yielded { fault: current.clone(), backoff_since: None }
            }
            Some(_) => SERVING,
            None if renewal.has_delivered => SERVING,
            None if renewal.now < until || self.must_extend_trial(earlier) => {
                Role::OnTrial { fault: earlier.clone(), until }
            }
            None => SERVING,
        }
    }

    /// Whether a trial without any event must go on after its time, so that failing peers do not yield to this relay in
    /// the mistaken belief that it can deliver.
    fn must_extend_trial(&self, earlier: &Fault) -> bool {
        let is_only_candidate = self.substitute.is_none();
        // A relay that remembers a failed handler does not claim that it can deliver, even after its trial.
        let would_claim_to_deliver = earlier.handler.is_none();
        is_only_candidate && would_claim_to_deliver
    }

    fn would_yielding_help(&self, current: &Fault, renewal: Renewal<'_>) -> bool {
        let would_substitute_be_refused = self.were_all_refused && current.is_refusal();
        self.substitute.is_some() && !renewal.has_delivered && !would_substitute_be_refused
    }

    /// Whether this relay has yielded because it was refused, a peer that serves is refused too, and no relay does
    /// better.
    fn are_all_refused(&self, earlier: &Fault, peers: &Peers) -> bool {
        earlier.is_refusal() && peers.any_is_refused && self.substitute.is_none()
    }

    /// Takes the next role, and remembers if the relay thereby yields its buckets or takes them back.
    fn change_role(&mut self, next: Role, renewal: Renewal<'_>) {
        match (&self.role, &next) {
            (Role::Yielded { .. }, Role::Yielded { .. }) => {}
            (_, Role::Yielded { .. }) => self.backoff.record_yield(renewal.owns_buckets, renewal.now),
            (Role::Yielded { fault: earlier, .. }, _) => {
                self.backoff.record_return(renewal.now);
                self.were_all_refused = self.are_all_refused(earlier, renewal.peers);
            }
            _ => {}
        }

        self.role = next;
    }

    /// Updates the role of a relay that gets no buckets, because the active relays have different routes.
    pub(super) fn update_as_standby(&mut self, own: &Health, now: Instant) {
        // Such a relay sends no event, so its trial has yet to begin.
        if let Role::OnTrial { until, .. } = &mut self.role {
            *until = now + TRIAL;
        }

        // The active relays keep the buckets in any case, so they count as a working substitute.
        let mut peers = Peers::default();
        peers.any_works = true;
        let owns_buckets = false;
        self.update(own, &peers, owns_buckets, now);
    }

    /// Adds the role to the report that the other relays read.
    pub(super) fn fill_in_report(&self, own: &Health, report: &mut RouteReport) {
        let fault = self.unresolved_fault(own);
        report.fault = fault.map(|fault| fault.cause.clone());

        if let Some(fault) = fault {
            report.can_deliver = Some(false);
            report.is_refused = fault.is_refusal();
        } else if self.record.failed_handler.is_some() {
            report.can_deliver = Some(false);
            report.is_refused = true;
        } else {
            // Until a health check or a publish has completed, the relay does not know whether it can deliver.
            report.can_deliver = Some(own.is_known);
            report.is_refused = false;
        }

        report.has_yielded = self.has_yielded();
        report.has_yielded_all_routes = self.has_yielded() && self.substitute == Some(Substitute::OtherRoutes);
    }

    /// Updates the route's status. A relay that has yielded is unready, which halts a rolling deploy. A relay on trial
    /// still counts as yielded here while it has a substitute, so that a bad deploy stays halted.
    pub(super) fn update_status(&self, own: &Health, reporter: &Reporter) {
        // Update the faults first. Otherwise another task could briefly see a relay that has recovered as one that
        // fails without yielding.
        reporter.set_has_fault(self.unresolved_fault(own).is_some());
        reporter.set_has_failing_peer(self.has_failing_peer);

        let is_replaced = self.substitute.is_some();
        match &self.role {
            Role::Yielded { fault, .. } => reporter.set_yielded(&fault.cause, is_replaced),
            Role::OnTrial { fault, .. } if is_replaced => reporter.set_yielded(&fault.cause, is_replaced),
            Role::OnTrial { .. } | Role::Serving { .. } => reporter.clear_yielded(),
        }
    }

    /// Returns the current fault, or else the one for which the relay yielded, if that is not known to be gone.
    fn unresolved_fault<'a>(&'a self, own: &'a Health) -> Option<&'a Fault> {
        let earlier = match &self.role {
            Role::Serving { .. } => None,
            Role::Yielded { fault, .. } | Role::OnTrial { fault, .. } => Some(fault),
        };
        self.current_unshared_fault(own).or(earlier)
    }

    /// Returns the current fault, unless a working peer has had it too.
    fn current_unshared_fault<'a>(&self, own: &'a Health) -> Option<&'a Fault> {
        own.fault.as_ref().filter(|fault| self.shared_topic_pause.as_ref() != Some(&fault.cause))
    }
}

/// Whether the relay takes buckets.
#[derive(Debug)]
enum Role {
    /// The relay takes buckets. `replaceable_since` is when it began to have both a fault and a substitute.
    Serving { replaceable_since: Option<Instant> },
    /// The relay takes no buckets. Its backoff begins only once the fault has gone, or no relay can take over.
    Yielded { fault: Fault, backoff_since: Option<Instant> },
    /// The relay takes buckets again, but `fault` is not known to be gone.
    OnTrial { fault: Fault, until: Instant },
}

/// The relay that could deliver instead of this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Substitute {
    /// A relay with the same routes.
    Peer,
    /// A relay with a different route configuration.
    OtherRoutes,
}

/// What is known at one lease renewal.
#[derive(Debug, Clone, Copy)]
struct Renewal<'a> {
    /// This relay's current fault, unless a working peer has had it too.
    fault: Option<&'a Fault>,
    peers: &'a Peers,
    owns_buckets: bool,
    /// Whether this relay has delivered an event since the previous renewal.
    has_delivered: bool,
    now: Instant,
}

/// Decides how long a relay that has yielded waits before it takes its buckets back.
#[derive(Debug)]
struct ReturnBackoff {
    /// How often in a row this relay has given up buckets.
    yields_in_a_row: u32,
    /// When this relay last stopped yielding.
    returned_at: Option<Instant>,
}

impl ReturnBackoff {
    fn record_yield(&mut self, owns_buckets: bool, now: Instant) {
        if self.returned_at.is_some_and(|at| now - at >= RESET_AFTER) {
            self.yields_in_a_row = 0;
        }

        // A relay without buckets has delayed no events, so its backoff need not grow.
        if owns_buckets {
            self.yields_in_a_row = self.yields_in_a_row.saturating_add(1);
        }
    }

    fn record_return(&mut self, now: Instant) {
        self.returned_at = Some(now);
    }

    /// Whether a backoff that began at `since` is not over yet.
    fn is_running(&self, since: Instant, now: Instant) -> bool {
        self.yields_in_a_row > 0 && now - since < RETURN_BACKOFF.delay(self.yields_in_a_row)
    }
}

/// How this relay's deliveries stood at a lease renewal.
#[derive(Debug)]
struct DeliveryRecord {
    /// The value of [`Health::deliveries`].
    deliveries: u64,
    /// A handler that was recently down on this relay. While this is set, the relay does not offer itself as a
    /// substitute, even if the failing events have moved elsewhere. If the handler is down on all relays, the buckets
    /// therefore stop moving once each relay has tried it.
    failed_handler: Option<FailedHandler>,
}

impl DeliveryRecord {
    /// Whether the relay has delivered an event since this record. If a handler has failed, only an event of that
    /// handler counts, so that the successes of other handlers do not hide its outage.
    fn has_delivered_since(&self, own: &Health) -> bool {
        match &self.failed_handler {
            Some(failed) => failed.has_recovered(own),
            None => own.deliveries != self.deliveries,
        }
    }

    /// Brings the record up to date. A failed handler stays in it until it recovers, or until no relay has failed for
    /// [`TRIAL`].
    fn update(&mut self, own: &Health, is_any_relay_failing: bool, now: Instant) {
        self.deliveries = own.deliveries;

        if let Some(Fault { handler: Some(outage), .. }) = &own.fault {
            self.failed_handler = Some(FailedHandler { outage: outage.clone(), forget_at: now + TRIAL });
            return;
        }

        let Some(failed) = &mut self.failed_handler else { return };
        if is_any_relay_failing {
            failed.forget_at = now + TRIAL;
        }
        if failed.has_recovered(own) || now >= failed.forget_at {
            self.failed_handler = None;
        }
    }
}

/// The latest fault of a handler.
#[derive(Debug)]
struct FailedHandler {
    outage: HandlerOutage,
    forget_at: Instant,
}

impl FailedHandler {
    /// An outage stays on the relay's list until a later call shows that the handler is running.
    fn has_recovered(&self, own: &Health) -> bool {
        !own.handler_outages.contains(&self.outage)
    }
}

/// Returns the relay that could deliver instead of this one, if there is any.
fn find_substitute(own: &Health, peers: &Peers) -> Option<Substitute> {
    // A peer that is on trial still reports its earlier refusal, so it does not count as working. It nevertheless
    // has a better chance than this relay, if this relay cannot even reach the destination.
    let is_unreachable = own.fault.as_ref().is_some_and(|fault| fault.kind == FaultKind::Unreachable);
    if peers.any_works || (is_unreachable && peers.any_is_refused) {
        return Some(Substitute::Peer);
    }

    // A relay that has never delivered is probably a failed deploy, so it gives way even to a relay with other routes.
    // One that has delivered before does not: an outage must not hand its events to a stray relay.
    if peers.other_routes_work && !own.has_ever_delivered {
        return Some(Substitute::OtherRoutes);
    }

    None
}
