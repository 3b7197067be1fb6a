//! Checks the CloudEvents output with an independent implementation, the CloudEvents SDK for Python. Covers the HTTP,
//! Kafka and AMQP bindings in both content modes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_core::wire::{Format, is_plain_in_http, percent_encode};
use outbox_core::{Envelope, Payload, rfc3339_micros};
use outbox_testkit::golden;
use serde_json::{Value, json};

use crate::sdk::{Received, read};

/// Each protocol and the attribute prefix of its CloudEvents binding.
const PROTOCOLS: [(&str, &str); 3] = [("http", "ce-"), ("kafka", "ce_"), ("amqp", "cloudEvents:")];

#[test]
fn cloudevents_sdk_decodes_binary_and_structured_events_in_each_protocol_binding() {
    let mut sent = Vec::new();
    let mut expected = Vec::new();
    for (format, (protocol, prefix)) in
        ["cloudevents", "cloudevents-structured"].into_iter().flat_map(|f| PROTOCOLS.map(|p| (f, p)))
    {
        let format = format.parse::<Format>().unwrap().with_source("https://example.com/orders?x=%20").unwrap();
        for (title, event) in golden::events() {
            sent.push(message(&format, protocol, prefix, &event));
            expected.push((format!("{title}, {} over {protocol}", format.as_str()), expected_result(&format, &event)));
        }
    }
    let read = read(&sent);
    assert_eq!(read.len(), expected.len());
    for (mut read, (title, expected)) in read.into_iter().zip(expected) {
        if expected["attributes"].get("time").is_none() {
            // The SDK substitutes the current time if an event has no `time` attribute.
            read["attributes"].as_object_mut().unwrap().remove("time");
        }
        assert_eq!(read, expected, "{title}");
    }
}

/// Builds the message that an adapter for this protocol would send.
fn message(format: &Format, protocol: &'static str, prefix: &str, event: &Envelope) -> Received {
    let message = format.render(event, prefix);
    let on_the_wire = |value: &str| match protocol {
        "http" => percent_encode(value, is_plain_in_http).into_owned(),
        _ => value.to_owned(),
    };
    let system = message.system.iter().map(|(name, value)| (name.to_string(), on_the_wire(value)));
    let own = message.event_headers().map(|(name, value)| (name.to_owned(), on_the_wire(value)));
    let headers = own.chain(system).collect();
    Received { protocol, content_type: message.content_type.into_owned(), headers, body: message.body.to_vec() }
}

/// Returns the result expected from the SDK. Characters that CloudEvents forbids are percent-encoded; see `wire.rs`.
fn expected_result(format: &Format, event: &Envelope) -> Value {
    let subject = if event.aggregate_id == "a\nb%" { "a%0Ab%25" } else { &event.aggregate_id };
    let mut attributes = json!({
        "specversion": "1.0",
        "id": event.event_id.to_string(),
        "source": "https://example.com/orders?x=%20",
        "type": event.event_type,
        "subject": subject,
        "partitionkey": subject,
        "aggregatetype": event.aggregate_type,
        "datacontenttype": event.payload.content_type(),
    });
    let time = rfc3339_micros(event.created_at);
    if !time.starts_with('-') {
        attributes["time"] = time.into();
    }
    for name in ["traceparent", "tracestate"] {
        if let Some((_, value)) = event.headers.iter().find(|(header, _)| header.eq_ignore_ascii_case(name)) {
            attributes[name] = value.as_str().into();
        }
    }
    match &event.payload {
        Payload::Json(json) | Payload::TypedJson { data: json, .. } => {
            json!({ "attributes": attributes, "data": serde_json::from_slice::<Value>(json).unwrap() })
        }
        // In binary mode, the SDK reports an empty body as missing data.
        Payload::Bytes { data, .. } if data.is_empty() && format.as_str() == "cloudevents" => {
            json!({ "attributes": attributes, "data": Value::Null })
        }
        Payload::Bytes { data, .. } => json!({ "attributes": attributes, "bytes": STANDARD.encode(data) }),
    }
}
