//! Decides when a relay *yields*: leaves its buckets (its part of the route's events) to a relay that can deliver, and
//! when it takes them back. The pipeline calls [`Yielding::update`] after each lease renewal.
//!
//! A *fault* is a reason why this relay delivers nothing. A *peer* is another relay with the same routes, and a
//! *substitute* is a relay that could deliver instead of this one. A relay is *refused* if its health checks pass but
//! its events fail, as with HTTP 401. Only sending an event shows whether a refusal is over, so the relay takes its
//! buckets back on trial.
//!
//! | From | When | To |
//! |---|---|---|
//! | `Serving` | It has had a fault and a substitute, for [`YIELD_AFTER`] if it owns buckets | `Yielded` |
//! | `Yielded` | Its health checks have passed for [`RETURN_BACKOFF`], or no relay does better | `Serving` |
//! | `Yielded` | The same, after a refusal, unless that is a handler's outage which the peers have too | `OnTrial` |
//! | `OnTrial` | It has a fault again, and yielding would help | `Yielded` |
//! | `OnTrial` | It has a fault again, and yielding would not help | `Serving` |
//! | `OnTrial` | An event is acknowledged, or none fails for [`TRIAL`] and the trial need not go on | `Serving` |
//! | Any | A peer that can deliver has paused the same topic for the same reason | `Serving` |
//!
//! The difficulty is a fault that all relays have. A relay that sends nothing seems to work, so the buckets would move
//! back and forth. [`Yielding`] therefore remembers the faults that have proved to be shared.
//!
//! A consumer has a handler for each event type. One handler that is down is a refusal, even if the others work.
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
    /// How often in a row this relay has given up buckets. It sets the backoff before the relay returns.
    yields_in_a_row: u32,
    /// When this relay last stopped yielding.
    returned_at: Option<Instant>,
    record: DeliveryRecord,

    /// The description of a paused topic that a working peer has reported too, so it is no fault of this relay.
    shared_topic_pause: Option<String>,
    /// This relay yielded because it was refused, the peer that took over was refused too, and no relay has delivered
    /// since. Whichever relay has the events is refused, so yielding again would only move them back and forth.
    is_refusal_shared: bool,
}

impl Yielding {
    pub(super) const fn new() -> Self {
        Self {
            role: SERVING,
            substitute: None,
            has_failing_peer: false,
            yields_in_a_row: 0,
            returned_at: None,
            record: DeliveryRecord { deliveries: 0, failed_handler: None },
            shared_topic_pause: None,
            is_refusal_shared: false,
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

    /// Chooses the role after a lease renewal, by the table above.
    pub(super) fn update(&mut self, own: &Health, peers: &Peers, owns_buckets: bool, now: Instant) {
        self.has_failing_peer = peers.any_fails;
        self.substitute = find_substitute(own, peers);

        let has_any_relay_a_fault = peers.any_fails || self.unresolved_fault(own).is_some();
        let record = self.record.next(own, has_any_relay_a_fault, now);
        let previous_record = std::mem::replace(&mut self.record, record);
        let renewal = Renewal { peers, owns_buckets, has_delivered: previous_record.has_delivered_since(own), now };

        self.forget_shared_faults(renewal);
        let role = match self.topic_pause_shared_with(own, peers) {
            Some(cause) => {
                self.shared_topic_pause = Some(cause);
                SERVING
            }
            None => self.role.clone(),
        };

        self.role = self.next_role(role, self.current_unshared_fault(own).cloned(), renewal);
    }

    /// Returns the role that follows `role`. `fault` is the current one, unless a working peer has had it too.
    fn next_role(&mut self, role: Role, fault: Option<Fault>, renewal: Renewal<'_>) -> Role {
        let Renewal { peers, has_delivered, now, .. } = renewal;
        let has_shared_refusal = self.is_refusal_shared && fault.as_ref().is_some_and(Fault::is_refusal);
        let would_yielding_help = self.substitute.is_some() && !has_delivered && !has_shared_refusal;
        let can_others_take_buckets = peers.any_serves || self.substitute.is_some();

        match (role, fault) {
            (Role::Serving { replaceable_since }, Some(fault)) if would_yielding_help => {
                self.wait_or_yield(fault, replaceable_since.unwrap_or(now), renewal)
            }
            (Role::Serving { .. }, _) => SERVING,

            (Role::Yielded { fault: earlier, .. }, Some(fault)) if can_others_take_buckets => {
                Role::Yielded { fault: fault.following(&earlier), backoff_since: None }
            }
            // Either the fault has gone, or this relay must take the buckets back even with it.
            (Role::Yielded { fault, backoff_since }, _) => {
                self.wait_or_return(fault, backoff_since.unwrap_or(now), peers, now)
            }

            (Role::OnTrial { .. }, Some(fault)) if would_yielding_help => self.yield_for(fault, renewal),
            (Role::OnTrial { fault, until }, None) if !has_delivered => self.continue_trial(fault, until, now),
            // The relay has delivered, or has a fault that yielding would not cure.
            (Role::OnTrial { .. }, _) => SERVING,
        }
    }

    /// Forgets the faults that other relays had too, once a delivery shows that they are over.
    fn forget_shared_faults(&mut self, renewal: Renewal<'_>) {
        if renewal.has_delivered || renewal.peers.any_publishes {
            self.is_refusal_shared = false;
        }
        if renewal.has_delivered {
            self.shared_topic_pause = None;
        }
    }

    /// If this relay's fault is a paused topic that a working peer has paused for the same reason, returns its
    /// description. The topic is then at fault, and not this relay.
    fn topic_pause_shared_with(&self, own: &Health, peers: &Peers) -> Option<String> {
        // The cause of such a fault is the text with which every relay reports the paused topic.
        let cause = &self.unresolved_fault(own)?.cause;
        peers.paused_topics.contains(cause).then(|| cause.clone())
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
        report.can_deliver = Some(own.is_known && fault.is_none() && self.record.failed_handler.is_none());
        report.is_refused = match fault {
            Some(fault) => fault.is_refusal(),
            None => self.record.failed_handler.is_some(),
        };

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

    /// Decides for a serving relay that has had both a fault and a substitute `since` that instant.
    fn wait_or_yield(&mut self, fault: Fault, since: Instant, renewal: Renewal<'_>) -> Role {
        if renewal.owns_buckets && renewal.now - since < YIELD_AFTER {
            return Role::Serving { replaceable_since: Some(since) };
        }
        self.yield_for(fault, renewal)
    }

    /// Decides for a relay on trial that has neither failed nor delivered.
    fn continue_trial(&self, fault: Fault, until: Instant, now: Instant) -> Role {
        // A relay whose trial has ended reports that it can deliver. If it had no event to prove that, failing peers
        // would yield to it by mistake. So the trial goes on while no other relay can deliver. That is not needed after
        // a handler's outage, because `failed_handler` keeps the relay from reporting that it can deliver.
        let must_go_on = self.substitute.is_none() && fault.handler.is_none();
        if now < until || must_go_on { Role::OnTrial { fault, until } } else { SERVING }
    }

    /// Decides for a yielded relay that has no current fault, or no relay to leave the buckets to. `fault` is why it
    /// yielded.
    fn wait_or_return(&mut self, fault: Fault, backoff_since: Instant, peers: &Peers, now: Instant) -> Role {
        let are_all_refused = fault.is_refusal() && self.substitute.is_none() && peers.any_is_refused;

        // Waiting makes sense only if another relay delivers meanwhile, or if this one would do no better.
        let may_wait = self.substitute.is_some() || are_all_refused;
        if may_wait && self.is_backing_off(backoff_since, now) {
            return Role::Yielded { fault, backoff_since: Some(backoff_since) };
        }

        self.take_buckets_back(fault, are_all_refused, now)
    }

    fn is_backing_off(&self, backoff_since: Instant, now: Instant) -> bool {
        self.yields_in_a_row > 0 && now - backoff_since < RETURN_BACKOFF.delay(self.yields_in_a_row)
    }

    /// Ends the yielding that began because of `fault`, and returns the new role.
    fn take_buckets_back(&mut self, fault: Fault, are_all_refused: bool, now: Instant) -> Role {
        self.returned_at = Some(now);
        self.is_refusal_shared = are_all_refused;

        // Health checks show when an unreachable destination is back, so only a refusal needs a trial.
        if !fault.is_refusal() {
            return SERVING;
        }

        // A relay on trial is unready as soon as it has a substitute. If a handler is down on all relays and then
        // recovers, the first relay to succeed would thus make all others unready. So that case gets no trial.
        if fault.handler.is_some() && are_all_refused {
            return SERVING;
        }

        Role::OnTrial { fault, until: now + TRIAL }
    }

    fn yield_for(&mut self, fault: Fault, renewal: Renewal<'_>) -> Role {
        if self.returned_at.is_some_and(|at| renewal.now - at >= RESET_AFTER) {
            self.yields_in_a_row = 0;
        }

        // A relay without buckets has delayed no events, so its backoff need not grow.
        if renewal.owns_buckets {
            self.yields_in_a_row = self.yields_in_a_row.saturating_add(1);
        }
        Role::Yielded { fault, backoff_since: None }
    }
}

/// The states in the table above.
#[derive(Debug, Clone)]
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
    peers: &'a Peers,
    owns_buckets: bool,
    /// Whether this relay has delivered an event since the previous renewal.
    has_delivered: bool,
    now: Instant,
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
            Some(failed) => !own.handler_outages.contains(&failed.outage),
            None => own.deliveries != self.deliveries,
        }
    }

    /// Returns the record that follows this one. A failed handler stays in it until its outage ends, or until no relay
    /// has had a fault for [`TRIAL`].
    fn next(&self, own: &Health, has_any_relay_a_fault: bool, now: Instant) -> Self {
        let failed_handler = if let Some(Fault { handler: Some(outage), .. }) = &own.fault {
            Some(FailedHandler { outage: outage.clone(), forget_at: now + TRIAL })
        } else if let Some(failed) = &self.failed_handler {
            let forget_at = if has_any_relay_a_fault { now + TRIAL } else { failed.forget_at };
            let is_remembered = own.handler_outages.contains(&failed.outage) && now < forget_at;
            is_remembered.then(|| FailedHandler { outage: failed.outage.clone(), forget_at })
        } else {
            None
        };

        Self { deliveries: own.deliveries, failed_handler }
    }
}

/// The latest fault of a handler.
#[derive(Debug)]
struct FailedHandler {
    outage: HandlerOutage,
    forget_at: Instant,
}

/// Returns the relay that could deliver instead of this one, if there is any.
fn find_substitute(own: &Health, peers: &Peers) -> Option<Substitute> {
    // A peer that is on trial still reports its earlier refusal, so it does not count as able to deliver. It
    // nevertheless has a better chance than this relay, if this relay cannot even reach the destination.
    let can_peer_deliver = peers.any_works;
    let is_unreachable = own.fault.as_ref().is_some_and(|fault| fault.kind == FaultKind::Unreachable);
    if can_peer_deliver || (is_unreachable && peers.any_is_refused) {
        return Some(Substitute::Peer);
    }

    // A relay that has never delivered is probably a failed deploy, so it gives way even to a relay with other routes.
    // One that has delivered before does not: an outage must not hand its events to a stray relay.
    if peers.other_routes_work && !own.has_ever_delivered {
        return Some(Substitute::OtherRoutes);
    }

    None
}
