//! Tests of message decoding: round trips in every format, malformed input, and the published JSON schemas.

use std::collections::BTreeMap;
use std::fs;

use boon::{Compiler, Schemas};
use bytes::Bytes;
use outbox_core::Payload;
use outbox_core::wire::{Format, Received, Unreadable, percent_decode, percent_encode};
use outbox_testkit::{golden, round_trip};
use serde_json::{Value, json};

const PLAIN: [(&str, &str); 6] = [
    ("event-id", "0190a6e4-0000-7000-8000-000000000001"),
    ("event-type", "order.placed"),
    ("aggregate-type", "order"),
    ("aggregate-id", "42"),
    ("created-at", "2024-02-29T23:59:59.999999Z"),
    ("content-type", "application/json"),
];

fn format(name: &str) -> Format {
    name.parse().unwrap()
}

/// Decodes a plain message with one header replaced, or omitted if `value` is `None`.
fn plain(name: &str, value: Option<&[u8]>) -> Result<Received, Unreadable> {
    let others = PLAIN.iter().filter(|(other, _)| *other != name).map(|(name, value)| (*name, value.as_bytes()));
    Format::Plain.read(others.chain(value.map(|value| (name, value))), "{}".into(), "")
}

fn structured(body: &str) -> Result<Received, Unreadable> {
    let headers = [("content-type", "Application/CloudEvents+JSON; charset=UTF-8")];
    format("cloudevents").read(headers, Bytes::copy_from_slice(body.as_bytes()), "ce-")
}

#[test]
fn rendered_events_round_trip() {
    round_trip::check_round_trips(|format, event| {
        let message = format.render(event, "ce-");
        let system = message.system.iter().map(|(name, value)| (name.as_ref(), value.as_ref()));
        let headers = system.chain(message.event_headers()).chain([("content-type", message.content_type.as_ref())]);
        Some(format.read(headers, message.body.clone(), "ce-"))
    });
}

#[test]
fn arbitrary_messages_do_not_panic_decoder() {
    for prefix in ["ce-", ""] {
        round_trip::check_arbitrary_messages(|format, headers, body| drop(format.read(headers, body, prefix)));
    }
}

#[test]
fn decode_errors_name_the_field_without_its_value() {
    let check = |name: &str, value: Option<&[u8]>, problem: &str| {
        let error = plain(name, value).unwrap_err().to_string();
        assert_eq!(error, format!("the header `{name}` {problem}"));
    };
    for (name, _) in PLAIN.iter().filter(|(name, _)| *name != "content-type") {
        check(name, None, "is missing");
        check(name, Some(b""), "is missing");
        check(name, Some(b"secret\xff"), "is not valid UTF-8");
    }
    check("event-id", Some(b"secret"), "is not a UUID");
    check("created-at", Some(b"secret"), "is not an RFC 3339 timestamp");

    let check = |headers: &[(&str, &str)], problem: &str| {
        let error = format("cloudevents").read(headers.iter().copied(), Bytes::new(), "ce_").unwrap_err();
        assert_eq!(error.to_string(), problem);
    };
    check(&PLAIN, "the header `ce_specversion` is missing");
    check(&[("ce_specversion", "0.3")], "the header `ce_specversion` is not 1.0");
    check(&[("ce_specversion", "1.0"), ("ce_id", "1")], "the header `ce_id` is not a UUID");
    let batch = [("content-type", "application/cloudevents-batch+json")];
    check(&batch, "the body is a batch of CloudEvents; expected one event per message");
    let error = format("debezium").read(PLAIN, Bytes::new(), "").unwrap_err().to_string();
    assert!(error.starts_with("the format `debezium` does not identify the aggregate"), "{error}");
}

#[test]
fn structured_event_is_decoded_from_body() {
    let event = r#""specversion":"1.0","id":"0190a6e4-0000-7000-8000-000000000001","type":"a","subject":"b""#;
    let with = |rest: &str| structured(&format!("{{{event},{rest}}}"));
    let data = |rest: &str| {
        let received = with(&format!(r#""aggregatetype":"c",{rest}"#)).unwrap();
        (received.content_type, received.payload)
    };
    assert_eq!(data(r#""data": {"a": 1.10, "a":2} "#), ("application/json".to_owned(), r#"{"a": 1.10, "a":2}"#.into()));
    assert_eq!(data(r#""data":null"#).1, "null");
    assert_eq!(
        data(r#""data_base64":"AP8=","datacontenttype":"a/b""#),
        ("a/b".to_owned(), Bytes::from_static(&[0, 0xff]))
    );
    assert_eq!(data(r#""time":null,"source":null"#).1, "");

    let extended = with(r#""aggregatetype":"c","source":"/s","count":5,"none":null,"tenant":"blue""#).unwrap();
    let headers: Vec<_> = extended.headers.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(headers, ["ce-count=5", "ce-tenant=blue"]);

    let check = |read: Result<Received, Unreadable>, problem: &str| assert_eq!(read.unwrap_err().to_string(), problem);
    check(with(r#""data":1"#), "the attribute `aggregatetype` in the body is missing");
    check(with(r#""data":1,"data_base64":"""#), "the body has both `data` and `data_base64`");
    check(with(r#""data_base64":"secret""#), "`data_base64` in the body is not valid base64");
    check(with(r#""time":"now","aggregatetype":"c""#), "the attribute `time` in the body is not an RFC 3339 timestamp");
    check(with(r#""id":"again""#), "the body is not a JSON CloudEvent");
    check(structured("{"), "the body is not a JSON CloudEvent");
    check(structured(r#"{"specversion":1}"#), "the body is not a JSON CloudEvent");
}

/// An event's own headers may use the header names of another format. They must not override its event ID.
#[test]
fn custom_headers_named_like_those_of_another_format_do_not_change_the_decoded_event_id() {
    for (_, event) in golden::events() {
        for name in ["plain", "cloudevents", "cloudevents-structured"] {
            let format = format(name);
            let message = format.render(&event, "ce-");
            let system = message.system.iter().map(|(name, value)| (name.as_ref(), value.as_ref()));
            let own = message.event_headers();
            let headers = system.chain(own).chain([("content-type", message.content_type.as_ref())]);
            let received = format.read(headers, message.body.clone(), "ce-").unwrap();
            assert_eq!(received.event_id, event.event_id, "{name}");
            assert_eq!(received.headers, event.headers, "{name}");
        }
    }
}

#[test]
fn header_lookup_ignores_case_and_a_binary_value_is_hexadecimal() {
    let mut headers: Vec<(String, &[u8])> =
        PLAIN.iter().map(|(name, value)| (name.to_ascii_uppercase(), value.as_bytes())).collect();
    headers.extend([("TraceParent".to_owned(), &b"00-1"[..]), ("binary".to_owned(), &[0xff])]);
    let event = Format::Plain.read(headers, r#"{"total":110}"#.into(), "").unwrap();
    assert_eq!(event.header("traceparent"), Some("00-1"));
    assert_eq!((event.headers.len(), event.header("binary")), (2, Some("0xff")));
    assert_eq!(event.json::<BTreeMap<&str, u32>>().unwrap()["total"], 110);
    assert_eq!(event.json::<u32>().unwrap_err().to_string(), "the payload is not the expected JSON");
    assert!(!format!("{event:?}").contains("110"));
}

#[test]
fn percent_decode_reverses_percent_encode() {
    let check = |encoded: &str, decoded: &str| assert_eq!(percent_decode(encoded.as_bytes()), decoded.as_bytes());
    check("", "");
    check("a%20b%25%C5%bc", "a b%ż");
    check("100%", "100%");
    check("%4%zz%%41", "%4%zz%A");
    let text = "50% \"ü\"\r\n";
    check(&percent_encode(text, |c| c.is_ascii_graphic()), text);
}

/// Consumers in other languages rely on the schemas in `docs/schemas`.
#[test]
fn rendered_messages_match_published_json_schemas() {
    let check = |file: &str, documents: &[Value]| {
        let path = format!("{}/../../docs/schemas/{file}", env!("CARGO_MANIFEST_DIR"));
        let text: Value = serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap();
        let (mut schemas, mut compiler) = (Schemas::new(), Compiler::new());
        compiler.enable_format_assertions();
        compiler.add_resource("schema.json", text.clone()).unwrap();
        let schema = compiler.compile("schema.json", &mut schemas).unwrap();
        for document in documents {
            schemas.validate(document, schema).unwrap_or_else(|error| panic!("{document}: {error:#}"));
            for name in text["required"].as_array().unwrap() {
                let mut without = document.clone();
                without.as_object_mut().unwrap().remove(name.as_str().unwrap()).unwrap();
                assert!(schemas.validate(&without, schema).is_err(), "{name} is required");
            }
        }
        let described = text["properties"].as_object().unwrap().clone();
        move |name: &str| described.contains_key(name)
    };
    let mut events: Vec<_> = golden::events().into_iter().map(|(_, event)| event).collect();
    events[0].payload = Payload::raw_json("null");

    let plain = events.iter().map(|event| {
        let message = Format::Plain.render(event, "");
        let system = message.system.iter().map(|(name, value)| (name.to_string(), json!(value)));
        let own = message.event_headers().map(|(name, value)| (name.to_owned(), json!(value)));
        Value::Object(own.chain(system).chain([("content-type".to_owned(), json!(message.content_type))]).collect())
    });
    let is_described = check("plain-headers.schema.json", &plain.collect::<Vec<_>>());
    assert!(PLAIN.iter().all(|(name, _)| is_described(name)));

    let bodies = events.iter().map(|event| format("cloudevents-structured").render(event, "").body);
    let bodies: Vec<Value> = bodies.map(|body| serde_json::from_slice(&body).unwrap()).collect();
    let is_described = check("cloudevents.schema.json", &bodies);
    for name in bodies.iter().flat_map(|body| body.as_object().unwrap().keys()) {
        assert!(is_described(name), "{name} is rendered but missing from the schema");
    }
}
