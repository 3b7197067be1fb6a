//! Makes an event, a topic or the whole destination wait after a failure. None of this uses an event's attempts.
//!
//! The destination is paused by opening its circuit breaker, which stops all publishing until a health check passes.

use std::time::Duration;

use outbox_core::PublishError;

use super::LOG_TARGET;
use super::sender::Sender;
use super::topics::{PauseChange, PauseScope, TopicFailure};
use crate::engine::command::PauseKind;
use crate::engine::context::Context;
use crate::engine::event::Event;
use crate::engine::window::InFlight;
use crate::telemetry::LogKind;

/// The maximum retry delay after a failure that uses no attempt. Such a failure is not stored, so the route's status
/// shows no problem until the event fails again. A short delay keeps that gap small.
pub(super) const MAX_DELAY_WITHOUT_ATTEMPT: Duration = Duration::from_secs(1);

/// Delays an event by at most `max`.
pub(super) fn delay_event(cx: &mut Context<'_>, event: &mut Event, max: Duration) {
    let delay = cx.config.retry_initial.min(max);
    let jitter_factor = 0.5 + cx.rng.f64() / 2.0;
    event.backoff_until = Some(cx.now + delay.mul_f64(jitter_factor));
}

/// Pauses a topic, and requeues the event that has failed on it. If too many topics are paused already, the destination
/// is paused instead.
pub(super) fn pause_topic(
    cx: &mut Context<'_>,
    sender: &mut Sender<'_>,
    mut failed: InFlight,
    topic: &str,
    kind: PauseKind,
    scope: PauseScope,
    error: &PublishError,
) {
    if !sender.paused_topics.has_room_for(topic) {
        pause_destination(cx, sender, failed, error);
        return;
    }

    let change = sender.paused_topics.pause(topic, TopicFailure::new(kind, scope, error), cx.now, cx.rng.f64());
    if let Some(delay) = error.retry_delay() {
        sender.paused_topics.record_requested_delay(topic, delay, cx.now, cx.rng.f64());
    }

    if change == PauseChange::StartedOrChangedKind && cx.reporter.take_log_permit(LogKind::Topics, cx.now) {
        tracing::warn!(
            target: LOG_TARGET,
            route = cx.config.name,
            topic,
            error = error.log_report(),
            "topic paused until the error is resolved"
        );
    }

    // This makes the pause apply to the event, and ends any suspicion that it breaks the connection.
    failed.event.suspicion.record_topic_failure();
    sender.requeue(cx, failed);
}

/// Resumes a topic if it is paused, unless it has asked for a delay that is not over, as with `Retry-After`.
pub(super) fn resume_topic(cx: &mut Context<'_>, sender: &mut Sender<'_>, topic: &str) {
    let Some(topic) = sender.paused_topics.find_paused(topic) else { return };
    if sender.paused_topics.is_in_requested_delay(&topic, cx.now) {
        return;
    }

    sender.paused_topics.resume(&topic);
    cx.queue.wake_paused(&topic, cx.now);

    if cx.reporter.take_log_permit(LogKind::Topics, cx.now) {
        tracing::info!(target: LOG_TARGET, route = cx.config.name, topic = %topic, "topic resumed");
    }
}

/// Pauses the destination, and requeues the event that has failed.
pub(super) fn pause_destination(cx: &mut Context<'_>, sender: &mut Sender<'_>, failed: InFlight, error: &PublishError) {
    open_breaker(cx, sender, error);
    sender.requeue(cx, failed);
}

/// Pauses the destination if so many topics have failed in a row that it seems to be down.
pub(super) fn pause_destination_if_many_topics_fail(
    cx: &mut Context<'_>,
    sender: &mut Sender<'_>,
    error: &PublishError,
) {
    if sender.evidence.is_destination_down() {
        open_breaker(cx, sender, error);
    }
}

/// Opens the breaker, and reports an outage with this error.
fn open_breaker(cx: &mut Context<'_>, sender: &mut Sender<'_>, error: &PublishError) {
    let jitter = cx.rng.f64();
    sender.destination.record_failure(error, cx.now, jitter);
}
