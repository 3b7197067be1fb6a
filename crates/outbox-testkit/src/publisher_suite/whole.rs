//! Checks that no part of an event is dropped or changed silently.

use outbox_core::wire::original_name;
use outbox_core::{Envelope, ErrorKind, Payload};

use super::{Arrived, PublisherHarness, arrived_ids, event, ids, publish, publish_all_despite_throttling, sorted};

/// Names that a format or some destination reserves. Those in one list are sent in one event.
const RESERVED_NAMES: [&[&str]; 7] = [
    &["event-id", "Aggregate-Id", "content-type"],
    &["Content-Type", "content-type", "event_type"],
    &["origin-nats-cluster", "Nats-Msg-Id", "Nats-Rollup"],
    &["user-agent", "Host", "webhook-id"],
    &["payload", "headers", "CC"],
    &["google-campaign", "AWS.trace", "outbox-header-event-id"],
    &["tenant", "Tenant", "TENANT"],
];

/// Text that a protocol would trim, split or decode if it were sent as it is.
const AWKWARD_TEXTS: [&str; 5] = ["Order Placed", " padded ", "100% %41", "\"a\\b\", ü", "two\r\nlines"];

/// An event arrives with every field, header and its content type, or it is rejected with an error that names the cause.
///
/// A header may arrive [renamed](outbox_core::wire::rename), or with its name in another case. A reserved name, an empty
/// value and an awkward character in a value are no reasons for a rejection.
pub async fn event_arrives_whole_or_is_rejected_with_the_cause(harness: &dyn PublisherHarness) {
    let publisher = harness.publisher().await;

    let mut sent = sendable_events();
    publish_all_despite_throttling(&*publisher, &sent).await;

    for event in events_with_extreme_headers() {
        match publish(&*publisher, std::slice::from_ref(&event)).await.remove(0) {
            Ok(_) => sent.push(event),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
                assert!(error.report().contains("header"), "the error must name the cause: {error}");
            }
        }
    }

    let arrived = harness.arrived(sent.len()).await;
    assert_eq!(sorted(arrived_ids(&arrived)), sorted(ids(&sent)));
    for event in &sent {
        let id = event.event_id.to_string();
        let message = arrived.iter().find(|message| message.event_id == id).expect("the IDs were compared above");
        assert_whole(event, message);
    }
}

/// Returns events that every destination can carry, each of its own aggregate.
fn sendable_events() -> Vec<Envelope> {
    let mut events = Vec::new();

    for names in RESERVED_NAMES {
        let mut event = event(names[0], 1);
        // Each value differs, so that one header cannot pass for another.
        event.headers = names.iter().map(|name| ((*name).to_owned(), format!("value of {name}"))).collect();
        events.push(event);
    }

    for text in AWKWARD_TEXTS {
        let mut event = event(text, 2);
        text.clone_into(&mut event.event_type);
        event.headers.insert("note".to_owned(), text.to_owned());
        event.headers.insert("baggage".to_owned(), text.to_owned());
        events.push(event);
    }

    let mut empty_value = event("empty value", 3);
    empty_value.headers.insert("note".to_owned(), String::new());
    events.push(empty_value);

    let payloads = [
        Payload::typed_json("{\"a\": 1.10}", "application/vnd.order+json; version=2"),
        Payload::bytes("--a b--", "multipart/mixed; boundary=\"a b\""),
        Payload::bytes("x", " text/100% ü "),
    ];
    for payload in payloads {
        events.push(event(payload.content_type(), 4).with_payload(payload.clone()));
    }

    events
}

/// Returns events whose headers some destination cannot take, each of its own aggregate.
fn events_with_extreme_headers() -> Vec<Envelope> {
    let members: Vec<String> = (0..300).map(|number| format!("key{number}=value")).collect();
    let single = [
        ("empty name", String::new(), "v".to_owned()),
        ("credential", "authorization".to_owned(), "Bearer t".to_owned()),
        ("odd name", "app:version ü".to_owned(), "v".to_owned()),
        ("long name", "n".repeat(300), "v".to_owned()),
        ("long value", "note".to_owned(), "v".repeat(20_000)),
        ("long list", "baggage".to_owned(), members.join(",")),
    ];

    let mut events = Vec::new();
    for (title, name, value) in single {
        events.push(event(title, 5).with_headers([(name, value)].into()));
    }
    for count in [5, 200] {
        let headers = (0..count).map(|number| (format!("h{number}"), number.to_string()));
        events.push(event(&format!("{count} headers"), 6).with_headers(headers.collect()));
    }
    events
}

fn assert_whole(sent: &Envelope, message: &Arrived) {
    let title = sent.aggregate_id.as_str();
    assert_eq!(message.body, sent.payload.data(), "{title:?}: the body");

    let fields = [
        ("event-type", sent.event_type.as_str()),
        ("aggregate-type", sent.aggregate_type.as_str()),
        ("aggregate-id", title),
        ("created-at", "2024-02-29T23:59:59.999999Z"),
        ("content-type", sent.payload.content_type()),
    ];
    for (name, value) in fields {
        assert_eq!(message.headers.get(name).map(String::as_str), Some(value), "{title:?}: {name}");
    }

    for (name, value) in &sent.headers {
        let has_arrived = message.headers.iter().any(|(arrived_name, arrived_value)| {
            let original = original_name(arrived_name).unwrap_or_else(|| arrived_name.clone());
            original.eq_ignore_ascii_case(name) && arrived_value == value
        });
        assert!(has_arrived, "{title:?}: the header {name:?} is missing or changed in {:?}", message.headers);
    }
}
