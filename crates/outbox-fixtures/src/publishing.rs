//! Sample events, publishing with a timeout, and polling for the results.

use std::time::{Duration, SystemTime};

use outbox_core::{Envelope, EventId, NewEvent, Outcome, Payload, PublishError, Publisher};
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, Arrived, EVENT_TYPE, PATIENCE};
use uuid::Uuid;

/// The interval between checks of a condition.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns `count` events, each of a different aggregate.
pub fn events(count: i64) -> Vec<Envelope> {
    let event = |number: i64| {
        let payload = Payload::raw_json(format!("{{\"number\":{number}}}"));
        let event = NewEvent::new(AGGREGATE_TYPE, format!("aggregate-{number}"), EVENT_TYPE, payload);
        Envelope::new(number, EventId::from_uuid(Uuid::now_v7()), event)
            .with_created_at(SystemTime::UNIX_EPOCH + Duration::from_secs(1_709_251_199))
    };
    (1..=count).map(event).collect()
}

/// Publishes the events and returns one outcome for each. Panics after [`PATIENCE`].
pub async fn publish(publisher: &dyn Publisher, events: &[Envelope]) -> Vec<Outcome> {
    let report = tokio::time::timeout(PATIENCE, publisher.publish(events)).await;
    report.expect("publish did not return").into_outcomes(events.len())
}

/// Retries an event until it is acknowledged. Panics after [`PATIENCE`].
pub async fn publish_until_confirmed(publisher: &dyn Publisher, event: &Envelope) {
    until(|| async { publish(publisher, std::slice::from_ref(event)).await.remove(0).is_ok() }).await;
}

/// Polls until the condition holds. Panics after [`PATIENCE`].
pub async fn until<F: Future<Output = bool>>(condition: impl Fn() -> F) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    let polling = async {
        while !condition().await {
            ticks.tick().await;
        }
    };
    tokio::time::timeout(PATIENCE, polling).await.expect("timed out waiting for the condition");
}

/// Appends the results of `take` to `arrived` until it holds at least `count` messages or [`PATIENCE`] has elapsed.
pub async fn collect_until<F>(arrived: &mut Vec<Arrived>, count: usize, take: impl Fn() -> F)
where
    F: Future<Output = Vec<Arrived>>,
{
    let deadline = tokio::time::Instant::now() + PATIENCE;
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    loop {
        arrived.extend(take().await);
        if arrived.len() >= count || tokio::time::Instant::now() >= deadline {
            return;
        }
        ticks.tick().await;
    }
}

/// Returns the sorted IDs of the events.
pub fn ids<'a>(events: impl IntoIterator<Item = &'a Envelope>) -> Vec<String> {
    let mut ids: Vec<_> = events.into_iter().map(|event| event.event_id.to_string()).collect();
    ids.sort_unstable();
    ids
}

/// Returns the sorted event IDs of the messages.
pub fn arrived_ids(arrived: &[Arrived]) -> Vec<String> {
    let mut ids: Vec<_> = arrived.iter().map(|message| message.event_id.clone()).collect();
    ids.sort_unstable();
    ids
}

/// Returns the error of a failed publish. Panics if it succeeded.
#[track_caller]
pub fn error(outcome: &Outcome) -> &PublishError {
    outcome.as_ref().expect_err("expected the publish to fail")
}
