//! Explains why an event has not been delivered, and what an operator can do about it. It does no I/O.
//!
//! [`OutboxFacts::diagnose`] picks one `Cause` for an event, and returns it with advice as a [`Diagnosis`].
//!
//! An event's owner is the relay that has leased its bucket on its route. A tenant has a relay only while it has work,
//! and is asleep otherwise.

use std::time::{Duration, SystemTime};

use outbox_core::{EventId, RouteReport};
use outbox_pg::events::{Record, State};
use outbox_pg::routes::{Member, Routing};
use serde::Serialize;
use utoipa::ToSchema;

use super::blocked::FollowerCounts;
use super::cause::{Cause, Wording};
use super::local::LocalConfig;
use crate::command_line;
use crate::problems::{Advice, Code, Problem, Subject, relays};

/// An event younger than this is more likely to be in flight than delayed by a paused topic or a row lock.
const NORMAL_DELAY: Duration = Duration::from_secs(2);

/// The state of the outbox from which events are diagnosed.
#[derive(Debug)]
pub(super) struct OutboxFacts<'a> {
    pub(super) routing: Routing,
    /// The failing events that share an aggregate with an event being diagnosed, oldest first.
    pub(super) failing: Vec<Record>,
    /// The pending events among those being diagnosed.
    pub(super) pending: Vec<Record>,
    /// How many events wait behind each blocked event that is being diagnosed.
    pub(super) followers: FollowerCounts,
    pub(super) local: &'a LocalConfig,
    pub(super) now: SystemTime,
}

impl OutboxFacts<'_> {
    pub(super) fn route(&self, event: &Record) -> Option<&str> {
        self.routing.route_of(&event.aggregate_type, &event.event_type)
    }

    /// Returns why the event has not been delivered, or `None` if it has been published.
    pub(super) fn diagnose(&self, event: &Record) -> Option<Diagnosis> {
        let last_error = event.error.as_ref();
        let diagnosis = match event.state {
            State::Published => return None,
            State::Dead => Diagnosis::new(Cause::DeadLetter, last_error),
            State::Blocked if event.due_at.is_none() => Diagnosis::new(Cause::Blocked, last_error)
                .reworded("Blocked until an operator acts", "It is not retried automatically. Fix the cause first."),
            State::Blocked => Diagnosis::new(Cause::Blocked, last_error),
            State::Scheduled => self.diagnose_scheduled(event),
            // The event is pending or retrying.
            _ => self.diagnose_pending_or_retrying(event),
        };

        // So far the advice is general. Word it for this outbox, and then add the commands for this event.
        let mut diagnosis = diagnosis.with_specific_advice(Some(self.local.subject.as_ref()), self.route(event));
        if let Some(hint) = diagnosis.command_hint(event.event_id) {
            let hint = command_line::complete(&hint, self.local.subject.outbox.as_deref());
            diagnosis.remedy = format!("{} {hint}", diagnosis.remedy);
        }
        Some(diagnosis)
    }

    fn diagnose_scheduled(&self, event: &Record) -> Diagnosis {
        if event.due_at.is_some_and(|due_at| due_at >= self.now) {
            return Diagnosis::new(Cause::Scheduled, None);
        }

        let cause = if self.routing.members.is_empty() { self.cause_without_relay() } else { Cause::Overdue };
        self.diagnose_refusal(event).unwrap_or_else(|| Diagnosis::new(cause, None))
    }

    /// Returns a diagnosis if the database refuses a due event, or an earlier one of its aggregate.
    fn diagnose_refusal(&self, event: &Record) -> Option<Diagnosis> {
        let listed = self.routing.refused_scheduled();
        let of_aggregate = listed.iter().find(|refused| {
            refused.aggregate_type == event.aggregate_type && refused.aggregate_id == event.aggregate_id
        });

        match of_aggregate {
            Some(refused) if refused.event_id == event.event_id => {
                Some(Diagnosis::new(Cause::ScheduledRefused, Some(&refused.reason)))
            }
            Some(refused) => {
                let diagnosis = Diagnosis::new(Cause::BehindEvent, Some(&refused.to_string()));
                Some(Diagnosis { behind: Some(refused.event_id), ..diagnosis })
            }
            None if listed.len() >= RouteReport::MAX_REFUSED => {
                let detail = format!("too many events are refused to tell whether this is one; first, {}", listed[0]);
                Some(Diagnosis::new(Cause::Overdue, Some(&detail)))
            }
            None => None,
        }
    }

    /// Returns the cause to give if no relay is running. That is normal for a tenant.
    const fn cause_without_relay(&self) -> Cause {
        if self.local.is_tenant { Cause::Asleep } else { Cause::NoRelay }
    }

    /// Checks the broadest causes first, because they must be resolved first.
    fn diagnose_pending_or_retrying(&self, event: &Record) -> Diagnosis {
        let Some(route) = self.route(event) else {
            // The routes are unknown until the first relay has run.
            let cause = if relays::any_has_run(&self.routing) { Cause::NoRoute } else { self.cause_without_relay() };
            return Diagnosis::new(cause, None);
        };

        if let Some(pause) = self.routing.pause_of(route) {
            let cause = if pause.is_cutover { Cause::CutoverDraining } else { Cause::RoutePaused };
            return Diagnosis::new(cause, Some(&pause.reason));
        }

        match self.owner(event, route) {
            Some(owner) => self.diagnose_owned(event, route, owner),
            None if self.local.is_tenant => {
                self.diagnose_failure(event, route).unwrap_or_else(|| Diagnosis::new(Cause::Asleep, None))
            }
            None => self.diagnose_unowned(route),
        }
    }

    fn diagnose_owned(&self, event: &Record, route: &str, owner: &Member) -> Diagnosis {
        let problems = relays::problems_of_member(&self.routing, owner);

        if let Some(fault) = diagnose_first_problem(&problems, &[Code::DatabaseError, Code::RelayLate]) {
            return fault;
        }

        // The destination's error may be that of another event, so the errors of this aggregate come first.
        if let Some(failure) = self.diagnose_failure(event, route) {
            return failure;
        }
        if let Some(outage) = diagnose_first_problem(&problems, &[Code::BrokerUnavailable]) {
            return outage;
        }

        // A paused topic or a row lock delays only some events, so blame one only for an event that is overdue.
        if event.created_at + NORMAL_DELAY < self.now
            && let Some(delay) = diagnose_first_problem(&problems, &[Code::TopicPaused, Code::RowsLocked])
        {
            // Only the first event of an aggregate is sent, so the destination has not refused a later one.
            if delay.cause == Cause::TopicPaused
                && let Some(first) = self.first_predecessor(&self.pending, event, route)
            {
                let behind = Diagnosis::new(Cause::BehindEvent, delay.detail.as_ref());
                return Diagnosis { behind: Some(first.event_id), ..behind };
            }
            return delay;
        }

        Diagnosis::new(Cause::Queued, None)
    }

    /// Says why some of a route's buckets have no owner.
    fn diagnose_unowned(&self, route: &str) -> Diagnosis {
        let has_relay = self.routing.members.iter().any(|member| member.route == route && !member.is_standby);
        Diagnosis::new(if has_relay { Cause::Rebalancing } else { Cause::NoRelay }, None)
    }

    /// Returns a diagnosis if the event is failing, or must wait for an earlier one that is.
    fn diagnose_failure(&self, event: &Record, route: &str) -> Option<Diagnosis> {
        let Some(earlier) = self.first_predecessor(&self.failing, event, route) else {
            return (event.state == State::Retrying).then(|| Diagnosis::new(Cause::Backoff, event.error.as_ref()));
        };

        let diagnosis = Diagnosis::new(Cause::BehindEvent, earlier.error.as_ref());
        Some(Diagnosis { behind: Some(earlier.event_id), ..diagnosis })
    }

    /// Returns the relay that owns the event's bucket on this route.
    fn owner(&self, event: &Record, route: &str) -> Option<&Member> {
        let bucket = event.bucket?;
        self.routing.members.iter().find(|member| member.route == route && member.buckets.contains(bucket))
    }

    /// Returns the oldest of the `candidates` that this event must wait for: an earlier one of its aggregate, on the
    /// same ordered route.
    fn first_predecessor<'r>(&self, candidates: &'r [Record], event: &Record, route: &str) -> Option<&'r Record> {
        if !self.local.is_ordered(&self.routing, route) {
            return None;
        }

        let predecessors = candidates.iter().filter(|other| {
            other.id < event.id
                && other.aggregate_type == event.aggregate_type
                && other.aggregate_id == event.aggregate_id
                && self.route(other) == Some(route)
        });
        predecessors.min_by_key(|other| other.id)
    }
}

// Why an event has not been delivered, with advice. Doc comments on serialized items become part of the API's schema.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct Diagnosis {
    pub(crate) cause: Cause,
    // The cause in a few words for JSON, such as "Destination unavailable". It is the same for every outbox.
    pub(crate) summary: &'static str,
    /// The cause in a few words for the console and the command line. It equals `summary`, except that a consumer's
    /// says "Handler is down" for "Destination unavailable", and the like.
    #[serde(skip)]
    pub(crate) title: &'static str,
    /// The underlying error, or the operator's reason for a pause.
    pub(crate) detail: Option<String>,
    pub(crate) remedy: String,
    /// The failing event that holds this one back.
    #[schema(value_type = Option<Uuid>)]
    pub(crate) behind: Option<EventId>,
}

impl Diagnosis {
    /// Creates a diagnosis with the general advice for its cause.
    pub(super) fn new(cause: Cause, detail: Option<&String>) -> Self {
        let (summary, remedy) = match cause.wording() {
            Wording::SameAs(code) => (code.summary(), code.remedy()),
            Wording::Own { summary, remedy } => (summary, remedy),
        };
        Self { cause, summary, title: summary, detail: detail.cloned(), remedy: remedy.to_owned(), behind: None }
    }

    /// Replaces the general advice for the cause.
    pub(super) fn reworded(self, summary: &'static str, remedy: &str) -> Self {
        Self { summary, title: summary, remedy: remedy.to_owned(), ..self }
    }

    /// Converts a problem of the outbox. Returns `None` if its code corresponds to no cause.
    pub(super) fn from_problem(problem: &Problem) -> Option<Self> {
        let cause = Cause::from_code(problem.code)?;

        // A problem's `cause` is text. It describes an underlying error, except for these causes, which have none.
        let detail = match cause {
            Cause::NoRelay | Cause::Rebalancing => None,
            _ => Some(&problem.cause),
        };

        Some(Self::new(cause, detail).with_specific_advice(problem.subject.as_deref(), problem.scope.route.as_deref()))
    }

    /// Replaces the title and the remedy with those for one outbox and route, if the cause shares its wording with a
    /// problem code. `subject` names the outbox, and its consumer if it has one.
    fn with_specific_advice(self, subject: Option<&Subject>, route: Option<&str>) -> Self {
        let Wording::SameAs(code) = self.cause.wording() else { return self };

        let advice = Advice::new(code, subject, route);
        let outbox = subject.and_then(|subject| subject.outbox.as_deref());
        // This adds flags such as `--outbox` to the commands in the text.
        let remedy = command_line::complete(&advice.remedy(), outbox);
        Self { title: advice.title(), remedy, ..self }
    }

    /// Returns the sentences that follow the remedy, and name the commands that act on the event `id`.
    fn command_hint(&self, id: EventId) -> Option<String> {
        let hint = match (self.cause, self.behind) {
            (Cause::DeadLetter, _) => {
                format!("To redrive it, run `outbox-relay dead-letters redrive --event-id {id}`.")
            }
            (Cause::Blocked, _) => format!(
                "To retry it now, run `outbox-relay blocked retry --event-id {id}`. \
                 To skip it, run `outbox-relay blocked skip --event-id {id}`."
            ),
            (Cause::ScheduledRefused, _) => {
                format!("To cancel it, run `outbox-relay scheduled cancel --event-id {id}`.")
            }
            (Cause::TopicPaused, _) => {
                format!("To discard it, run `outbox-relay events discard --event-id {id} --reason refused`.")
            }
            // This follows "If the cause is fixed, retry it now."
            (Cause::Backoff, _) => format!(
                "To do so, run `outbox-relay retries now --event-id {id}`. \
                 To discard it, run `outbox-relay events discard --event-id {id} --reason refused`."
            ),
            (Cause::BehindEvent, Some(earlier)) => format!("See `outbox-relay events show {earlier}`."),
            _ => return None,
        };
        Some(hint)
    }
}

/// Converts the first of the problems that has one of these codes.
fn diagnose_first_problem(problems: &[Problem], codes: &[Code]) -> Option<Diagnosis> {
    let problem = problems.iter().find(|problem| codes.contains(&problem.code))?;
    Diagnosis::from_problem(problem)
}
