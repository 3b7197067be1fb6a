//! Events, publishers and assertions that the tests share.

use outbox_core::{Envelope, ErrorKind, EventId, NewEvent, Outcome, Payload, PublishError, Publisher};
use outbox_fixtures::publishing::LONG_TIMEOUT;
use outbox_fixtures::redis::{command, read_stream};
use outbox_redis::{RedisConfig, RedisPublisher};
use outbox_testkit::publisher_suite::ordered;
use uuid::Uuid;

pub(crate) fn event(aggregate_id: &str, event_type: &str) -> Envelope {
    let event = NewEvent::new("order", aggregate_id, event_type, Payload::raw_json("{}"));
    Envelope::new(1, EventId::from_uuid(Uuid::now_v7()), event)
}

/// Creates events of one aggregate.
pub(crate) fn events(count: usize) -> Vec<Envelope> {
    (0..count).map(|_| event("1", "placed")).collect()
}

/// Returns a configuration whose timeouts a busy machine does not reach.
pub(crate) fn new_config(url: impl Into<String>, stream: impl Into<String>) -> RedisConfig {
    RedisConfig::new(url, stream).with_timeout(LONG_TIMEOUT)
}

pub(crate) fn connect(config: RedisConfig) -> RedisPublisher {
    RedisPublisher::connect(config).unwrap()
}

/// Publishes an ordered batch.
pub(crate) async fn publish(publisher: &dyn Publisher, events: &[Envelope]) -> Vec<Outcome> {
    publisher.publish(&ordered(events)).await.into_outcomes(events.len())
}

/// Publishes events that must succeed, and returns whether each was a duplicate.
pub(crate) async fn duplicates(publisher: &dyn Publisher, events: &[Envelope]) -> Vec<bool> {
    publish(publisher, events).await.into_iter().map(|outcome| outcome.unwrap().duplicate).collect()
}

pub(crate) fn ids(events: &[Envelope]) -> Vec<String> {
    events.iter().map(|event| event.event_id.to_string()).collect()
}

pub(crate) async fn stored_ids(url: &str, stream: &str) -> Vec<String> {
    let entries = read_stream(url, stream).await;
    entries.iter().map(|entry| String::from_utf8(entry.fields["event-id"].clone()).unwrap()).collect()
}

/// Runs a command whose words are separated by spaces.
pub(crate) async fn run(url: &str, line: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    command::<()>(url, &words).await;
}

#[track_caller]
pub(crate) fn assert_error(error: &PublishError, kind: ErrorKind, topic: Option<&str>, cause: &str) {
    let report = error.report();
    assert_eq!((error.kind(), error.topic()), (kind, topic), "{report}");
    assert!(report.contains(cause), "{report}");
}

/// Asserts that both `publish` and `check` fail with this error.
pub(crate) async fn assert_refused(publisher: &dyn Publisher, kind: ErrorKind, topic: Option<&str>, cause: &str) {
    for outcome in publish(publisher, &events(2)).await {
        assert_error(&outcome.unwrap_err(), kind, topic, cause);
    }
    assert_error(&publisher.check().await.unwrap_err(), kind, topic, cause);
}
