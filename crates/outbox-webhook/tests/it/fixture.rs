//! Test fixture: functions to create events and publishers, publish events and inspect the outcomes.

pub(crate) mod receiver;

use std::time::{Duration, SystemTime};

use outbox_core::{Envelope, ErrorKind, EventId, NewEvent, Outcome, Payload, PublishError, Publisher};
use outbox_webhook::{WebhookConfig, WebhookPublisher};
use uuid::Uuid;

use self::receiver::SECRET;

pub(crate) fn event(number: i64) -> Envelope {
    Envelope::new(
        number,
        EventId::from_uuid(Uuid::now_v7()),
        NewEvent::new("order", number.to_string(), "placed", Payload::raw_json(format!("{{\"number\":{number}}}"))),
    )
    .with_created_at(SystemTime::UNIX_EPOCH + Duration::from_micros(1_709_251_199_999_999))
}

pub(crate) fn events(count: i64) -> Vec<Envelope> {
    (1..=count).map(event).collect()
}

/// Returns a configuration with timeouts that are short but sufficient on a busy machine.
pub(crate) fn config(url: impl Into<String>) -> WebhookConfig {
    let short = Duration::from_secs(3);
    WebhookConfig::new(url, SECRET).with_request_timeout(short).with_connect_timeout(short)
}

pub(crate) fn publisher(url: impl Into<String>) -> WebhookPublisher {
    WebhookPublisher::connect(config(url)).unwrap()
}

pub(crate) async fn publish(publisher: &WebhookPublisher, events: &[Envelope]) -> Vec<Outcome> {
    let report = tokio::time::timeout(Duration::from_secs(60), publisher.publish(events)).await;
    report.expect("publish did not return").into_outcomes(events.len())
}

pub(crate) async fn publish_one(publisher: &WebhookPublisher, event: &Envelope) -> Outcome {
    publish(publisher, std::slice::from_ref(event)).await.remove(0)
}

pub(crate) fn kinds(outcomes: &[Outcome]) -> Vec<Result<(), ErrorKind>> {
    outcomes.iter().map(|outcome| outcome.as_ref().map(drop).map_err(PublishError::kind)).collect()
}

pub(crate) fn id(event: &Envelope) -> String {
    event.event_id.to_string()
}
