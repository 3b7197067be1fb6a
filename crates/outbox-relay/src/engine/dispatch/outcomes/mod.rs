//! Acts on the result of a publish call.
//!
//! An acknowledged event goes to the completion stage, which deletes it. The acknowledgement also shows that the
//! destination and the event's topic work. Failed events go to `BatchFailures`.

mod action;
mod failures;
mod lost_acks;
mod trace;

use outbox_core::{ErrorKind, Outcome, Receipt};

use self::action::{Action, classify};
use self::failures::{BatchFailures, resume_topic};
pub(crate) use self::lost_acks::judge_connection_suspect;
use self::trace::trace;
use super::sender::Sender;
use super::{LOG_TARGET, hints};
use crate::config::LONG_CALL;
use crate::engine::command::{Published, Purpose, StoreAction};
use crate::engine::context::Context;
use crate::engine::event::Event;
use crate::engine::window::InFlight;
use crate::telemetry::{LiveCounters, LogKind};

/// Decides what becomes of each event of a call that has returned.
pub(crate) fn handle(
    cx: &mut Context<'_>,
    sender: &mut Sender<'_>,
    batch: Vec<InFlight>,
    purpose: &Purpose,
    result: Published,
) {
    match result {
        Published::Outcomes(outcomes) => on_outcomes(cx, sender, batch, purpose, outcomes),
        Published::Panicked(panic) => on_panic(cx, sender, batch, &panic),
        Published::LeaseExpired => {
            for in_flight in batch {
                sender.requeue(cx, in_flight);
            }
        }
    }
}

fn on_outcomes(
    cx: &mut Context<'_>,
    sender: &mut Sender<'_>,
    batch: Vec<InFlight>,
    purpose: &Purpose,
    outcomes: Vec<Outcome>,
) {
    trace(&cx.config.name, &batch, &outcomes);

    let has_groups = cx.config.grouping.is_some();
    let mut failures = BatchFailures::of(&outcomes);

    let actions = classify(&batch, outcomes, sender.capabilities, has_groups);

    let mut acks = Vec::with_capacity(batch.len());

    // Go from the last event to the first, because a requeued event goes before its aggregate's other events.
    for (in_flight, action) in batch.into_iter().zip(actions).rev() {
        match action {
            Action::Ack(receipt) => acks.push((in_flight, receipt)),
            Action::Requeue => sender.requeue(cx, in_flight),
            Action::Defer => {
                // The publisher could not keep this many events of the aggregate in order, so send fewer next time.
                cx.buffer.lower_max_per_batch(in_flight.event.key);
                sender.requeue(cx, in_flight);
            }
            Action::Fail(error) if lost_acks::is_lost_ack(&error) => {
                lost_acks::handle(cx, sender, in_flight, purpose, &error)
            }
            Action::Fail(error) => failures.handle(cx, sender, in_flight, error),
        }
    }

    // Acknowledgements come after the failures above, because they must not undo a pause that those have caused.
    acks.reverse();
    on_acks(cx, sender, acks, &failures);

    failures.finish(cx, sender);
}

fn on_acks(cx: &mut Context<'_>, sender: &mut Sender<'_>, acks: Vec<(InFlight, Receipt)>, failures: &BatchFailures) {
    // Rendering a topic allocates, so this is done for only one event of the call.
    let Some((first, _)) = acks.first() else { return };
    record_that_relay_delivers(sender, &first.event);

    let window_ceiling = window_ceiling(cx, &acks);

    for (in_flight, receipt) in acks {
        LiveCounters::increment(&cx.reporter.counters.duplicates_reported, usize::from(receipt.duplicate));
        LiveCounters::increment(&cx.reporter.counters.dropped, usize::from(receipt.dropped));

        sender.destination.record_ack(cx.now);
        cx.window.raise_limit(window_ceiling);
        record_that_topic_works(cx, sender, &in_flight.event, receipt, failures);

        sender.store(in_flight, StoreAction::Settle);
    }
}

/// How far a call's acknowledgements may raise a lowered window.
///
/// Larger calls could time out if this one was slow. While events are being resent, another lost acknowledgement would
/// make suspects of them all. Larger calls could also hide an event that crashes the relay among too many others.
fn window_ceiling(cx: &Context<'_>, acks: &[(InFlight, Receipt)]) -> usize {
    let was_slow = |event: &Event| event.call.started_at.is_some_and(|started| cx.now > started + LONG_CALL);
    let needs_caution = cx.recovery.is_crash_looping()
        || acks.iter().any(|(InFlight { event, .. }, _)| was_slow(event) || event.suspicion.has_lost_ack());

    if needs_caution { cx.config.cautious_window() } else { cx.config.window }
}

/// Ends the destination's streak of failures, which could otherwise make this relay leave its events to another.
fn record_that_relay_delivers(sender: &mut Sender<'_>, acked: &Event) {
    // If the publisher panics while it renders the topic, the delivery still counts, under an empty name.
    let topic = hints::try_topic(sender.publisher, &acked.envelope).unwrap_or_default();
    sender.destination.history.record_delivery(&topic);
}

/// Keeps an acknowledgement as evidence by which the failures of other events are judged. If its topic is paused, the
/// topic resumes, unless it has also failed in this batch.
fn record_that_topic_works(
    cx: &mut Context<'_>,
    sender: &mut Sender<'_>,
    acked: &Event,
    receipt: Receipt,
    failures: &BatchFailures,
) {
    // Rendering a topic allocates, so it is skipped while no topic has failed.
    let has_any_topic_failed = !sender.topics.is_empty() || sender.acks.tracks_topics();
    let topic = if has_any_topic_failed { hints::try_topic(sender.publisher, &acked.envelope).ok() } else { None };

    // A dropped event may never have reached the destination.
    if !receipt.dropped {
        sender.acks.record(acked.call.number, topic.as_deref());
    }
    let Some(topic) = topic else { return };

    // A publisher that sends each event to several targets has a topic at each of them, and all have worked.
    for target_topic in hints::fan_out_topics(sender.publisher, &acked.envelope) {
        sender.acks.record(acked.call.number, Some(&target_topic));
    }

    if acked.failures.as_ref().is_some_and(|earlier| earlier.kind == Some(ErrorKind::Throttled)) {
        sender.topics.unmark_selective(&topic);
    }
    if !failures.has_paused(&topic) {
        resume_topic(cx, sender, &topic);
    }
}

/// Handles a publish call that panicked. That uses one of an event's attempts only if the event was alone in its batch.
/// Otherwise each event is sent again in a batch of its own.
fn on_panic(cx: &mut Context<'_>, sender: &mut Sender<'_>, batch: Vec<InFlight>, panic: &str) {
    let events = batch.len();
    if cx.reporter.take_log_permit(LogKind::Panics, cx.now) {
        tracing::error!(target: LOG_TARGET, route = cx.config.name, events, panic, "the publisher panicked");
    }

    for mut in_flight in batch {
        if events == 1 {
            cx.reporter.counters.recorded.count_failure(&in_flight.event.envelope.event_type, ErrorKind::Failed);
            sender.blame_for_panic(in_flight, panic);
        } else {
            in_flight.event.suspicion.record_panic();
            sender.requeue(cx, in_flight);
        }
    }
}
