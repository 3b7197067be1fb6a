//! Builds the span of one publish attempt. It has the event's trace context, but no payload or other headers.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};
use outbox_core::{Envelope, ErrorKind};

use super::context::Context;

/// Topics and event types in spans are truncated to this many bytes. No broker allows longer names.
const MAX_TEXT_BYTES: usize = 1024;

/// Attributes shared by all spans of one publisher.
#[derive(Debug)]
pub(super) struct SharedAttributes {
    pub(super) route: Arc<str>,
    /// The kind of broker, as an OpenTelemetry `messaging.system` value such as `kafka`.
    pub(super) system: &'static str,
}

/// Starts a span as a child of the span that wrote the event.
pub(super) fn begin(
    context: Context,
    shared: &SharedAttributes,
    event: &Envelope,
    topic: &str,
    now: SystemTime,
) -> SpanData {
    let id = SpanId::from(fastrand::u64(1..));
    let scope = InstrumentationScope::builder(env!("CARGO_PKG_NAME")).with_version(env!("CARGO_PKG_VERSION"));

    SpanData {
        span_context: SpanContext::new(context.trace, id, TraceFlags::SAMPLED, false, TraceState::NONE),
        parent_span_id: context.parent,
        parent_span_is_remote: true,
        // A `Producer` span is the one whose context travels in the message. The message carries the context of the
        // application's span that wrote the event, so this span is a `Client`.
        span_kind: SpanKind::Client,
        // The name omits the destination, which may differ for every event.
        name: "publish".into(),
        start_time: now,
        end_time: now,
        attributes: vec![
            KeyValue::new("messaging.system", shared.system),
            KeyValue::new("messaging.operation.name", "publish"),
            KeyValue::new("messaging.operation.type", "send"),
            KeyValue::new("messaging.destination.name", truncate(destination_name(shared.system, topic))),
            KeyValue::new("messaging.message.id", event.event_id.to_string()),
            KeyValue::new("outbox.route", Arc::clone(&shared.route)),
            KeyValue::new("outbox.event_type", truncate(&event.event_type)),
        ],
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status: Status::Unset,
        instrumentation_scope: scope.build(),
    }
}

/// Ends a span. `error` is `None` if the event was acknowledged.
pub(super) fn end(span: &mut SpanData, duration: Duration, error: Option<ErrorKind>) {
    span.end_time = span.start_time + duration;
    if let Some(kind) = error {
        span.attributes.push(KeyValue::new("error.type", kind.as_str()));
        span.status = Status::error("");
    }
}

fn destination_name<'a>(system: &str, topic: &'a str) -> &'a str {
    match system {
        // Report the queue's name instead of its URL.
        "aws_sqs" => topic.rsplit('/').next().unwrap_or_default(),
        // Report the topic's name instead of its ARN.
        "aws.sns" => topic.rsplit(':').next().unwrap_or_default(),
        _ => topic,
    }
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use opentelemetry::trace::TraceId;
    use opentelemetry_proto::tonic::common::v1::KeyValue;
    use opentelemetry_proto::tonic::common::v1::any_value::Value;
    use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
    use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
    use opentelemetry_proto::tonic::trace::v1::{Span, Status};
    use outbox_core::{EventId, NewEvent, Payload};

    use super::*;

    fn sent(system: &'static str, topic: &str, error: Option<ErrorKind>) -> SpanData {
        let context = Context { trace: TraceId::from_bytes([1; 16]), parent: SpanId::from_bytes([2; 8]) };
        let shared = SharedAttributes { route: "orders".into(), system };
        let event = NewEvent::new("order", "1", "placed", Payload::raw_json("{}"));
        let event = Envelope::new(1, EventId::from_uuid(uuid::Uuid::nil()), event);

        let mut span = begin(context, &shared, &event, topic, UNIX_EPOCH + Duration::from_secs(3));
        end(&mut span, Duration::from_millis(5), error);
        span
    }

    #[test]
    fn span_records_destination_and_outcome() {
        let check = |sent: SpanData, code: StatusCode, expected: &str| {
            let span = Span::from(sent);
            let text = |attribute: &KeyValue| match attribute.value.as_ref().unwrap().value.as_ref().unwrap() {
                Value::StringValue(value) => format!("{}={value}", attribute.key),
                other => panic!("{other:?}"),
            };
            let all = "messaging.operation.name=publish messaging.operation.type=send";
            let attributes: Vec<String> = span.attributes.iter().map(text).collect();
            assert_eq!(attributes.join(" "), expected.replace("[…]", all));
            assert_eq!(span.status.unwrap(), Status { code: code.into(), message: String::new() });
            assert_eq!((span.trace_id, span.parent_span_id), (vec![1; 16], vec![2; 8]));
            assert!(span.span_id.len() == 8 && span.span_id != [0; 8]);
            assert_eq!((span.start_time_unix_nano, span.end_time_unix_nano), (3_000_000_000, 3_005_000_000));
            assert_eq!((span.kind, span.flags), (SpanKind::Client as i32, 0x301));
        };
        check(
            sent("rabbitmq", "order.placed", None),
            StatusCode::Unset,
            "messaging.system=rabbitmq […] messaging.destination.name=order.placed \
             messaging.message.id=00000000-0000-0000-0000-000000000000 outbox.route=orders outbox.event_type=placed",
        );
        check(
            sent("aws_sqs", "https://sqs.example.com/1234/orders", Some(ErrorKind::Rejected)),
            StatusCode::Error,
            "messaging.system=aws_sqs […] messaging.destination.name=orders \
             messaging.message.id=00000000-0000-0000-0000-000000000000 outbox.route=orders outbox.event_type=placed \
             error.type=rejected",
        );
        check(
            sent("aws.sns", "arn:aws:sns:eu-west-1:123456789012:orders.fifo", None),
            StatusCode::Unset,
            "messaging.system=aws.sns […] messaging.destination.name=orders.fifo \
             messaging.message.id=00000000-0000-0000-0000-000000000000 outbox.route=orders outbox.event_type=placed",
        );
    }
}
