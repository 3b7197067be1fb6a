//! Maps publish outcomes to actions, which `outcomes` carries out. `docs/concepts/retries.md` has the same table.

use std::collections::BTreeSet;

use outbox_core::{Capabilities, Claimed, ErrorKind, Outcome, PublishError, Receipt};

use crate::engine::command::{PauseKind, StoreAction};
use crate::engine::event::{Event, KIND_CRASH, Key, MAX_CRASHES};
use crate::engine::window::InFlight;

/// What to do with an event after a publish call.
#[derive(Debug)]
pub(super) enum Action {
    Ack(Receipt),
    /// Send the event again without using an attempt, because an earlier event of its aggregate failed in this batch or
    /// its group did not commit it.
    Requeue,
    /// Send the event in a later batch, because the publisher could not guarantee its order within this one.
    Defer,
    Fail(Remedy, PublishError),
}

/// How to react to an event's failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Remedy {
    /// Count a failed attempt, and retry the event if it has attempts left.
    CountAttempt,
    /// Fail the event permanently.
    FailPermanently,
    PauseTopic(PauseKind),
    /// Open the circuit breaker.
    PauseDestination,
    /// The event lost its acknowledgement. That opens the circuit breaker too, but the event may prove to be at fault.
    HandleLostAck,
    /// The failure is ambiguous. The outcomes of other events decide whether the event or its topic is at fault.
    JudgeByOtherEvents,
}

/// Returns an action for each event of a batch, in which the events of one key are adjacent and in order.
///
/// Only the first failure of each key gets a remedy. The key's later failures may be mere consequences of it, so those
/// events are simply sent again.
pub(super) fn classify(
    batch: &[InFlight],
    outcomes: Vec<Outcome>,
    capabilities: Capabilities,
    has_groups: bool,
) -> Vec<Action> {
    let mut actions = Vec::with_capacity(batch.len());
    let mut failed_keys = BTreeSet::new();
    let mut previous_key = None;

    for (InFlight { event, .. }, outcome) in batch.iter().zip(outcomes) {
        // After a failure, an order-preserving publisher skips the aggregate's later events even on an unordered route,
        // so group the outcomes by aggregate.
        let key = if capabilities.keeps_order_in_batch { Key::of_aggregate(event.aggregate) } else { event.key };
        let has_predecessor = previous_key == Some(key);
        previous_key = Some(key);

        let action = match outcome {
            Ok(receipt) => Action::Ack(receipt),
            // A group that rolls back defers all its events, even the first of a key.
            Err(error) if error.is_deferred() && has_groups => Action::Requeue,
            // Otherwise an event may be deferred only behind another of its key. For a key's first event, the error
            // counts as a failure.
            Err(error) if error.is_deferred() && has_predecessor => {
                failed_keys.insert(key);
                Action::Defer
            }
            Err(_) if failed_keys.contains(&key) => Action::Requeue,
            Err(error) => {
                failed_keys.insert(key);
                Action::Fail(remedy(&error, capabilities.topics_are_handlers), error)
            }
        };
        actions.push(action);
    }

    actions
}

/// Returns the index of an event that has failed by itself, on a route with groups. Such a failure may use no attempt,
/// as with HTTP 429.
///
/// It must be the call's only failure, and the call must show that groups work without it: it has acknowledged other
/// events, or it went to a handler, which gives a single event an error of its topic only if that event was alone.
pub(super) fn find_own_failure(outcomes: &[Outcome], capabilities: Capabilities) -> Option<usize> {
    let errors = outcomes.iter().enumerate().filter_map(|(index, outcome)| Some((index, outcome.as_ref().err()?)));
    let mut failures = errors.filter(|(_, error)| !error.is_deferred());
    let (Some((index, error)), None) = (failures.next(), failures.next()) else { return None };

    let has_failed_handler = capabilities.topics_are_handlers && error.topic().is_some();
    (has_failed_handler || outcomes.iter().any(Result::is_ok)).then_some(index)
}

fn remedy(error: &PublishError, topics_are_handlers: bool) -> Remedy {
    match (error.kind(), error.topic()) {
        (ErrorKind::Rejected, _) => Remedy::FailPermanently,
        (ErrorKind::Failed | ErrorKind::Misconfigured | ErrorKind::Unconfirmed, _) if error.is_ambiguous() => {
            Remedy::JudgeByOtherEvents
        }
        (ErrorKind::Failed, _) => Remedy::CountAttempt,
        (ErrorKind::Misconfigured | ErrorKind::Throttled, Some(_)) => Remedy::PauseTopic(PauseKind::Refused),
        (ErrorKind::Unavailable, Some(_)) if topics_are_handlers => Remedy::PauseTopic(PauseKind::Refused),
        (ErrorKind::Unconfirmed, Some(_)) => Remedy::PauseTopic(PauseKind::Unresponsive),
        (ErrorKind::Unconfirmed, None) => Remedy::HandleLostAck,
        _ => Remedy::PauseDestination,
    }
}

/// Returns a permanent failure if the event must not be published: its row is invalid, or it keeps crashing relays.
pub(super) fn action_if_unpublishable(event: &Event) -> Option<StoreAction> {
    if let Some(defect) = &event.defect {
        let kind = if defect.starts_with(Claimed::TOO_LARGE) { ErrorKind::Rejected.as_str() } else { "undecodable" };
        return Some(StoreAction::FailPermanently { kind, reason: defect.clone().into() });
    }

    let crashes = event.crashes;
    if crashes >= MAX_CRASHES {
        let reason =
            format!("{crashes} relays in a row crashed while publishing only this event; it was not sent again");
        return Some(StoreAction::FailPermanently { kind: KIND_CRASH, reason: reason.into() });
    }

    None
}
