//! Decides when a relay yields its buckets, and when it takes them back. The pipeline calls [`Yielding::update`] after
//! each lease renewal.
//!
//! A fault is either an unreachable destination or a *refusal*, in which health checks pass but events fail, as with
//! HTTP 401. Another relay that could deliver can substitute for this one.
//!
//! | Role | When | Next role |
//! |---|---|---|
//! | `Serving` | The relay has a fault and a substitute | `Yielded` |
//! | `Yielded` | The destination is reachable again | `Serving` |
//! | `Yielded` | A refusal may be over, which only sending an event can show | `OnTrial` |
//! | `OnTrial` | The relay delivers an event | `Serving` |
//! | `OnTrial` | The relay has a fault and a substitute again | `Yielded` |
//! | Any | The fault is a paused topic, which a peer has paused too | `Serving` |
//!
//! [`Role::next`] has the delays and exceptions. Most concern a fault that all relays have. The buckets could then move
//! back and forth for ever, because whichever relay sends nothing seems to be healthy.
//!
//! The order of events does not depend on these decisions, because yielding ends the pipeline as an expired lease does.
//!
//! A webhook can pass the health check and still refuse events, so each return delays some events by a few seconds. One
//! that hangs is noticed only after `request_timeout`. An idle relay cannot know that its webhook would refuse events,
//! so a quiet route's buckets can move once although every relay is affected.

use std::time::Duration;

use outbox_core::{Backoff, Peers, RouteReport};
use tokio::time::Instant;

use super::health::{Fault, FaultKind, HandlerOutage, Health};
use crate::telemetry::Reporter;

/// How long a relay with a fault keeps its buckets. It is long enough for an idle peer to check its own destination and
/// report the result, so that an outage of all relays moves nothing.
const YIELD_AFTER: Duration = Duration::from_secs(5);

/// Each failed return delays some events, so a relay waits longer every time.
const RETURN_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

/// The backoff starts again once a relay has kept its buckets for this long.
const RESET_AFTER: Duration = Duration::from_secs(300);

/// How long a trial lasts if the relay neither delivers nor fails.
const TRIAL_LENGTH: Duration = Duration::from_secs(30);

/// A [`FailedHandler`] is forgotten once no relay has had a fault for this long.
const FORGET_HANDLER_AFTER: Duration = Duration::from_secs(30);

const SERVING: Role = Role::Serving { replaceable_since: None };

/// The role of a relay on one route, and what it remembers to choose the next. It is kept across leases.
#[derive(Debug)]
pub(super) struct Yielding {
    role: Role,
    backoff: ReturnBackoff,

    // What the latest renewal has shown.
    substitute: Option<Substitute>,
    has_failing_peer: bool,
    /// The value of `Health::deliveries`.
    deliveries: u64,

    // The faults that may not be this relay's alone. Each field is set and cleared by one method.
    /// See [`FailedHandler::next`].
    failed_handler: Option<FailedHandler>,
    /// A paused topic that a peer has paused too. See [`Yielding::update_shared_topic_pause`].
    shared_topic_pause: Option<String>,
    /// Whether the peers are known to be refused too. See [`Yielding::choose_role`].
    refusal_is_shared: bool,
}

impl Yielding {
    pub(super) const fn new() -> Self {
        Self {
            role: SERVING,
            backoff: ReturnBackoff { yields_in_a_row: 0, returned_at: None },

            substitute: None,
            has_failing_peer: false,
            deliveries: 0,

            failed_handler: None,
            shared_topic_pause: None,
            refusal_is_shared: false,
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
        // This compares with the previous renewal, so it must come before `record_renewal`.
        let has_made_progress = self.has_made_progress(own);
        self.record_renewal(own, peers, now);

        // This comes before the choice of the role, because a pause that a peer shares does not count as a fault.
        self.update_shared_topic_pause(own, peers, has_made_progress);
        self.choose_role(own, peers, owns_buckets, has_made_progress, now);
    }

    /// Updates the role of a relay that gets no buckets, because the active relays have different routes.
    pub(super) fn update_as_standby(&mut self, own: &Health, now: Instant) {
        // Such a relay sends no event, so its trial has yet to begin.
        if let Role::OnTrial { until, .. } = &mut self.role {
            *until = now + TRIAL_LENGTH;
        }

        let owns_buckets = false;
        self.update(own, &peers_of_standby(), owns_buckets, now);
    }

    /// Whether this relay has made progress since the previous renewal. Normally any delivery is progress. While a
    /// handler is down, only its recovery is, so that the deliveries of other handlers do not hide its outage.
    fn has_made_progress(&self, own: &Health) -> bool {
        match &self.failed_handler {
            Some(failed) => failed.has_recovered(own),
            None => own.deliveries != self.deliveries,
        }
    }

    fn record_renewal(&mut self, own: &Health, peers: &Peers, now: Instant) {
        self.substitute = find_substitute(own, peers);
        self.has_failing_peer = peers.any_fails;
        self.deliveries = own.deliveries;

        let is_any_relay_failing = peers.any_fails || self.reported_fault(own).is_some();
        self.failed_handler = FailedHandler::next(self.failed_handler.take(), own, is_any_relay_failing, now);
    }

    /// Notices if this relay's fault is a paused topic that an otherwise healthy peer has paused too, and remembers
    /// that until this relay makes progress. The topic is then to blame, so the relay serves without backoff or trial.
    fn update_shared_topic_pause(&mut self, own: &Health, peers: &Peers, has_made_progress: bool) {
        if has_made_progress {
            self.shared_topic_pause = None;
        }

        // Every relay describes a paused topic with the same text, both in `cause` and in `paused_topics`.
        let Some(fault) = self.reported_fault(own) else { return };
        if peers.paused_topics.contains(&fault.cause) {
            self.shared_topic_pause = Some(fault.cause.clone());
            self.role = SERVING;
        }
    }

    /// Takes the next role. A relay that takes its buckets back because its peers are refused too remembers that
    /// reason, until it makes progress or a peer publishes an event.
    fn choose_role(&mut self, own: &Health, peers: &Peers, owns_buckets: bool, has_made_progress: bool, now: Instant) {
        if has_made_progress || peers.any_publishes {
            self.refusal_is_shared = false;
        }

        let situation = Situation {
            fault: self.current_fault(own),
            has_made_progress,
            owns_buckets,
            has_substitute: self.substitute.is_some(),
            any_peer_takes_buckets: peers.any_serves,
            any_peer_is_refused: peers.any_is_refused,
            refusal_is_shared: self.refusal_is_shared,
            now,
        };
        let next = self.role.next(situation, &self.backoff);

        match (&self.role, &next) {
            (Role::Yielded { .. }, Role::Yielded { .. }) => {}
            (_, Role::Yielded { .. }) => self.backoff.record_yield(owns_buckets, now),
            (Role::Yielded { fault, .. }, _) => {
                self.backoff.record_return(now);
                self.refusal_is_shared = situation.are_all_relays_refused(fault);
            }
            _ => {}
        }
        self.role = next;
    }

    /// Adds the role to the report that the other relays read.
    pub(super) fn fill_in_report(&self, own: &Health, report: &mut RouteReport) {
        let fault = self.reported_fault(own);
        report.fault = fault.map(|fault| fault.cause.clone());

        if let Some(fault) = fault {
            report.can_deliver = false;
            report.is_refused = fault.is_refusal();
        } else if self.failed_handler.is_some() {
            report.can_deliver = false;
            report.is_refused = true;
        } else {
            // Until a health check or a publish has completed, the relay does not claim that it can deliver.
            report.can_deliver = own.is_known;
            report.is_refused = false;
        }

        report.has_yielded = self.has_yielded();

        // A relay with other routes can take over only once this one has left the buckets of all its routes.
        report.has_yielded_all_routes = self.has_yielded() && self.substitute == Some(Substitute::OtherRoutes);
    }

    /// Updates the route's status, which other tasks read. A relay that has yielded fails its readiness check, which
    /// halts a rolling deploy.
    pub(super) fn update_status(&self, own: &Health, reporter: &Reporter) {
        // `has_fault` is updated before `yielded`. Otherwise a relay that has recovered would briefly show `has_fault`
        // without `yielded`, like one that fails and keeps its buckets.
        reporter.set_has_fault(self.reported_fault(own).is_some());
        reporter.set_has_failing_peer(self.has_failing_peer);

        let has_substitute = self.substitute.is_some();
        match &self.role {
            Role::Yielded { fault, .. } => reporter.set_yielded(&fault.cause, has_substitute),
            // A relay on trial counts as yielded while it has a substitute, so that a bad deploy stays halted.
            Role::OnTrial { fault, .. } if has_substitute => reporter.set_yielded(&fault.cause, has_substitute),
            Role::OnTrial { .. } | Role::Serving { .. } => reporter.clear_yielded(),
        }
    }

    /// Returns the fault that this relay has now. A paused topic does not count if a peer has paused it too.
    fn current_fault<'a>(&self, own: &'a Health) -> Option<&'a Fault> {
        own.fault.as_ref().filter(|fault| self.shared_topic_pause.as_ref() != Some(&fault.cause))
    }

    /// Returns the current fault, or else the one for which the relay yielded, until it is `Serving` again.
    fn reported_fault<'a>(&'a self, own: &'a Health) -> Option<&'a Fault> {
        let earlier = match &self.role {
            Role::Serving { .. } => None,
            Role::Yielded { fault, .. } | Role::OnTrial { fault, .. } => Some(fault),
        };
        self.current_fault(own).or(earlier)
    }
}

/// A consumer's handler (its code for one event type) that was recently down on this relay. That is a refusal, even if
/// the other handlers work.
///
/// While the relay remembers one, it reports that it cannot deliver, even if the failing events have moved elsewhere.
/// If the handler is down on all relays, the buckets therefore stop moving once each relay has tried it.
#[derive(Debug)]
struct FailedHandler {
    outage: HandlerOutage,
    forget_at: Instant,
}

impl FailedHandler {
    /// Returns the handler to remember after a renewal.
    fn next(previous: Option<Self>, own: &Health, is_any_relay_failing: bool, now: Instant) -> Option<Self> {
        if let Some(Fault { handler: Some(outage), .. }) = &own.fault {
            return Some(Self { outage: outage.clone(), forget_at: now + FORGET_HANDLER_AFTER });
        }

        let mut failed = previous?;
        if is_any_relay_failing {
            failed.forget_at = now + FORGET_HANDLER_AFTER;
        }

        if failed.has_recovered(own) || now >= failed.forget_at { None } else { Some(failed) }
    }

    /// An outage stays on the relay's list until a later call shows that the handler is running.
    fn has_recovered(&self, own: &Health) -> bool {
        !own.handler_outages.contains(&self.outage)
    }
}

/// All that the choice of the next role depends on, besides the current role and the backoff.
#[derive(Debug, Clone, Copy)]
struct Situation<'a> {
    /// The fault that this relay has now.
    fault: Option<&'a Fault>,
    /// See [`Yielding::has_made_progress`].
    has_made_progress: bool,
    owns_buckets: bool,
    has_substitute: bool,
    any_peer_takes_buckets: bool,
    any_peer_is_refused: bool,
    /// See [`Yielding::refusal_is_shared`].
    refusal_is_shared: bool,
    now: Instant,
}

impl Situation<'_> {
    fn would_yielding_help(self, current: &Fault) -> bool {
        let would_substitute_be_refused = self.refusal_is_shared && current.is_refusal();
        self.has_substitute && !self.has_made_progress && !would_substitute_be_refused
    }

    fn can_others_take_buckets(self) -> bool {
        self.any_peer_takes_buckets || self.has_substitute
    }

    /// Whether nothing is lost if this relay returns later: another relay delivers, or all would be refused anyway.
    fn can_delay_return(self, yielded_for: &Fault) -> bool {
        self.has_substitute || self.are_all_relays_refused(yielded_for)
    }

    /// Whether this relay yielded for a refusal, a peer is now refused too, and no relay does better.
    fn are_all_relays_refused(self, yielded_for: &Fault) -> bool {
        yielded_for.is_refusal() && self.any_peer_is_refused && !self.has_substitute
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

impl Role {
    fn next(&self, situation: Situation<'_>, backoff: &ReturnBackoff) -> Self {
        match self {
            Self::Serving { replaceable_since } => Self::after_serving(*replaceable_since, situation),
            Self::Yielded { fault, backoff_since } => Self::after_yielded(fault, *backoff_since, situation, backoff),
            Self::OnTrial { fault, until } => Self::after_trial(fault, *until, situation),
        }
    }

    fn after_serving(replaceable_since: Option<Instant>, situation: Situation<'_>) -> Self {
        let Some(current) = situation.fault else { return SERVING };
        if !situation.would_yielding_help(current) {
            return SERVING;
        }

        let since = replaceable_since.unwrap_or(situation.now);
        if situation.owns_buckets && situation.now - since < YIELD_AFTER {
            return Self::Serving { replaceable_since: Some(since) };
        }

        Self::Yielded { fault: current.clone(), backoff_since: None }
    }

    /// Decides whether a relay that has yielded takes its buckets back.
    fn after_yielded(
        yielded_for: &Fault,
        backoff_since: Option<Instant>,
        situation: Situation<'_>,
        backoff: &ReturnBackoff,
    ) -> Self {
        let since = backoff_since.unwrap_or(situation.now);
        let must_back_off = situation.can_delay_return(yielded_for) && backoff.is_running(since, situation.now);

        match situation.fault {
            Some(current) if situation.can_others_take_buckets() => {
                // Remember the current fault, but as an unreachable destination if the earlier fault was one.
                let fault = current.clone().following(yielded_for);
                Self::Yielded { fault, backoff_since: None }
            }
            _ if must_back_off => Self::Yielded { fault: yielded_for.clone(), backoff_since: Some(since) },
            _ => Self::on_return(yielded_for, situation),
        }
    }

    /// Decides in which role a relay takes its buckets back.
    fn on_return(yielded_for: &Fault, situation: Situation<'_>) -> Self {
        // Health checks show when an unreachable destination is back, so only a refusal needs a trial.
        if !yielded_for.is_refusal() {
            return SERVING;
        }

        // A handler that is down on all relays gets no trial. Otherwise the first relay on which it recovers would
        // become the substitute of all others, which `Yielding::update_status` would then report as not ready.
        let is_handler_outage = yielded_for.handler.is_some();
        if is_handler_outage && situation.are_all_relays_refused(yielded_for) {
            return SERVING;
        }

        Self::OnTrial { fault: yielded_for.clone(), until: situation.now + TRIAL_LENGTH }
    }

    fn after_trial(yielded_for: &Fault, until: Instant, situation: Situation<'_>) -> Self {
        if let Some(current) = situation.fault {
            if situation.would_yielding_help(current) {
                return Self::Yielded { fault: current.clone(), backoff_since: None };
            }
            return SERVING;
        }

        if situation.has_made_progress {
            return SERVING;
        }

        // A `Serving` relay reports that it can deliver, which makes failing peers yield to it. No event has tested
        // this relay, so its trial ends only if that is harmless: the peers have another substitute, or `FailedHandler`
        // withholds the report.
        let is_handler_outage = yielded_for.handler.is_some();
        let may_end_untested = situation.has_substitute || is_handler_outage;
        if may_end_untested && situation.now >= until {
            return SERVING;
        }

        Self::OnTrial { fault: yielded_for.clone(), until }
    }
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

/// The relay that could deliver instead of this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Substitute {
    /// A relay with the same routes.
    Peer,
    /// A relay with a different route configuration.
    OtherRoutes,
}

/// The peers as a standby relay sees them. The active relays keep the buckets in any case, so they count as a peer that
/// can deliver. That gives the relay a substitute, with which `any_serves` makes no difference. No peer counts as
/// failing, publishing or having a paused topic.
fn peers_of_standby() -> Peers {
    let mut peers = Peers::default();
    peers.any_works = true;
    peers
}

fn find_substitute(own: &Health, peers: &Peers) -> Option<Substitute> {
    // A peer that is on trial still reports its earlier refusal, so it does not claim that it can deliver. It
    // nevertheless has a better chance than this relay, if this relay cannot even reach the destination.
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
