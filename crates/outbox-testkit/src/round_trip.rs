//! Property tests for an adapter's encoder and decoder: round trips of random events, and decoding of arbitrary
//! messages. Each adapter runs both with its own message type.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use outbox_core::wire::{FORMATS, Format, Received, Unreadable};
use outbox_core::{Envelope, EventId, Headers, NewEvent, Payload, rfc3339_micros};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};
use uuid::Uuid;

/// Header names that have a special meaning in a message format or protocol.
const KNOWN_NAMES: [&str; 22] = [
    "event-id",
    "event-type",
    "aggregate-type",
    "aggregate-id",
    "created-at",
    "content-type",
    "Content-Type",
    "content-encoding",
    "headers",
    "ce-specversion",
    "ce-id",
    "ce-type",
    "ce-subject",
    "ce-time",
    "ce-aggregatetype",
    "ce_specversion",
    "ce_id",
    "ce_time",
    "cloudEvents:specversion",
    "cloudEvents:id",
    "cloudEvents:time",
    "traceparent",
];

/// Header names that a format or a destination reserves. They are in lower case, as HTTP delivers them.
const RESERVED_NAMES: [&str; 10] = [
    "event-id",
    "content-type",
    "ce-id",
    "ce_id",
    "host",
    "headers",
    "origin-nats-cluster",
    "payload",
    "x-delivery-count",
    "outbox-header-event-id",
];

/// Header values that get further through a decoder's validation than random bytes do.
const KNOWN_VALUES: [&str; 12] = [
    "1.0",
    "0190a6e4-0000-7000-8000-000000000001",
    "2024-02-29T23:59:59.999999Z",
    "+999999-12-31T23:59:60.999999999-23:59",
    "-4713-11-24T00:00:00Z",
    "application/cloudevents+json",
    "application/cloudevents-batch+json",
    "application/json",
    "base64",
    "{}",
    r#"{"event-id":"x"}"#,
    "%4",
];

/// Complete and truncated bodies that get further through a decoder's validation than random bytes do.
const KNOWN_BODIES: [&str; 7] = [
    "",
    "{",
    "[]",
    r#"{"specversion":"1.0","id":"0190a6e4-0000-7000-8000-000000000001","type":"a","subject":"b","aggregatetype":"c"}"#,
    r#"{"specversion":"1.0","id":"0190a6e4-0000-7000-8000-000000000001","type":"a","subject":"b","aggregatetype":"c","data":null}"#,
    r#"{"data":1,"data_base64":"AA=="}"#,
    r#"{"specversion":1,"data_base64":"?"}"#,
];

fn character() -> impl Strategy<Value = char> {
    prop_oneof![4 => proptest::char::range('!', '~'), 1 => select(vec![' ', '%', '"', '\n', '\u{7f}']), 2 => any::<char>()]
        .prop_filter("PostgreSQL cannot store U+0000", |c| *c != '\0')
}

fn text(characters: std::ops::Range<usize>) -> impl Strategy<Value = String> {
    proptest::collection::vec(character(), characters).prop_map(String::from_iter)
}

fn name() -> impl Strategy<Value = String> {
    text(1..20).prop_filter("blank names are rejected on insert", |name| !name.trim().is_empty())
}

fn payload() -> impl Strategy<Value = Payload> {
    let content_types = [None, Some(""), Some("text/plain; charset=utf-8"), Some("Application/CloudEvents+json")];
    let content_types = content_types.map(|content_type| content_type.map(str::to_owned)).to_vec();
    let bytes = (proptest::collection::vec(any::<u8>(), 0..50), select(content_types));
    prop_oneof![
        text(0..50).prop_map(|text| Payload::json(&text).expect("a string serializes to JSON")),
        select(vec!["null", "{\"a\": 1.10,\n\"a\":100000000000000000000}"]).prop_map(Payload::raw_json),
        text(1..50).prop_map(|text| Payload::bytes(text, "text/plain")),
        bytes.prop_map(|(data, content_type)| Payload::Bytes { data: data.into(), content_type }),
    ]
}

fn headers() -> impl Strategy<Value = Headers> {
    let ordinary = select(vec!["traceparent", "tracestate", "tenant", "x-note", "a.b", "content-encoding"]);
    let names = prop_oneof![2 => ordinary, 1 => select(RESERVED_NAMES.to_vec())];
    let values = prop_oneof![8 => text(0..20), 1 => Just("base64".to_owned())];
    proptest::collection::btree_map(names.prop_map(str::to_owned), values, 0..6)
}

fn event() -> impl Strategy<Value = Envelope> {
    // Cover PostgreSQL's timestamp range, weighted towards the years that CloudEvents can represent.
    let micros = prop_oneof![
        1 => -210_866_803_200_000_000..i64::MAX,
        4 => -62_167_219_200_000_000..253_402_300_800_000_000_i64,
    ];
    let names = (name(), name(), name());
    (any::<u128>(), names, payload(), headers(), micros).prop_map(|(id, names, payload, headers, micros)| {
        let distance = Duration::from_micros(micros.unsigned_abs());
        let epoch = SystemTime::UNIX_EPOCH;
        Envelope::new(1, EventId::from_uuid(Uuid::from_u128(id)), NewEvent::new(names.0, names.1, names.2, payload))
            .with_headers(headers)
            .with_created_at(if micros < 0 { epoch - distance } else { epoch + distance })
    })
}

/// The formats that a consumer can read back.
fn formats() -> impl Iterator<Item = Format> {
    FORMATS.iter().filter_map(|name| name.parse().ok()).filter(|format| *format != Format::Debezium)
}

/// Whether CloudEvents forbids this character in attributes. Such characters arrive percent-encoded, which a consumer
/// cannot distinguish from text that contained the escape sequence.
fn is_forbidden(c: char) -> bool {
    c.is_control() || matches!(c, '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe
}

/// Compares payloads by bytes or as JSON values, because an adapter may escape characters that its protocol forbids.
fn is_same_payload(sent: &Payload, received: &Bytes) -> bool {
    let json = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).ok();
    sent.data() == received
        || matches!(sent, Payload::Json(data) if json(data).is_some() && json(data) == json(received))
}

/// Checks that random events survive a round trip in every decodable format. `pass` encodes and decodes one event, and
/// returns `None` if the adapter rejects it.
///
/// # Panics
/// If an event changes. The message shows the minimal failing event.
pub fn check_round_trips(pass: impl Fn(&Format, &Envelope) -> Option<Result<Received, Unreadable>>) {
    for format in formats() {
        let mut runner = TestRunner::new(config(cases()));
        let mut passed = std::cell::Cell::new(0);
        let checked = runner.run(&event(), |mut event| {
            let is_cloud_event = matches!(format, Format::CloudEvents(_));
            if is_cloud_event {
                for name in [&mut event.aggregate_type, &mut event.aggregate_id, &mut event.event_type] {
                    *name = name.replace(is_forbidden, "x");
                }
            }
            let Some(received) = pass(&format, &event) else { return Ok(()) };
            passed.set(passed.get() + 1);
            let received = received.map_err(|error| TestCaseError::fail(error.to_string()))?;
            prop_assert_eq!(received.event_id, event.event_id);
            prop_assert_eq!(&received.event_type, &event.event_type);
            prop_assert_eq!(&received.aggregate_type, &event.aggregate_type);
            prop_assert_eq!(&received.aggregate_id, &event.aggregate_id);
            let has_time = !is_cloud_event || !rfc3339_micros(event.created_at).starts_with(['+', '-']);
            prop_assert_eq!(received.created_at, has_time.then_some(event.created_at));
            prop_assert_eq!(&received.headers, &event.headers);
            prop_assert_eq!(&received.content_type, event.payload.content_type());
            prop_assert!(is_same_payload(&event.payload, &received.payload), "{:?}", received.payload);
            Ok(())
        });
        checked.unwrap_or_else(|error| panic!("{}: {error}", format.as_str()));
        assert!(*passed.get_mut() > cases() / 2, "{}: only {} events were encoded", format.as_str(), passed.get());
    }
}

/// Checks that arbitrary headers and bodies are decoded or rejected in every format. `read` builds a message from them
/// and decodes it.
///
/// # Panics
/// If `read` panics.
pub fn check_arbitrary_messages(read: impl Fn(&Format, Vec<(String, Vec<u8>)>, Bytes)) {
    let value = || {
        let known = select(KNOWN_VALUES.to_vec()).prop_map(|value| value.as_bytes().to_vec());
        prop_oneof![2 => known, 1 => proptest::collection::vec(any::<u8>(), 0..40)]
    };
    let name = prop_oneof![4 => select(KNOWN_NAMES.to_vec()).prop_map(str::to_owned), 1 => text(0..10)];
    let headers = proptest::collection::vec((name, value()), 0..16);
    let body = prop_oneof![
        select(KNOWN_BODIES.to_vec()).prop_map(|body| body.as_bytes().to_vec()),
        proptest::collection::vec(any::<u8>(), 0..100),
    ];
    let messages = (headers, body);
    for format in FORMATS.iter().filter_map(|name| name.parse().ok()) {
        let checked = TestRunner::new(config(cases())).run(&messages, |(headers, body)| {
            read(&format, headers, body.into());
            Ok(())
        });
        checked.unwrap_or_else(|error| panic!("{}: {error}", format.as_str()));
    }
}

/// Disables regression files. The minimal failing case is printed instead; add it to the adapter's own tests.
fn config(cases: u32) -> Config {
    Config { cases, failure_persistence: None, ..Config::default() }
}

/// The number of random events or messages generated for each format.
fn cases() -> u32 {
    crate::tier::workload(60, 150, 300)
}
