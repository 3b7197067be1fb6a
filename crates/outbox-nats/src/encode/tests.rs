use std::time::{Duration, SystemTime};

use outbox_core::wire::FORMATS;
use outbox_core::{ErrorKind, EventId, Headers as OwnHeaders, NewEvent, Payload};
use outbox_testkit::golden;

use super::*;
use crate::config::NatsConfig;

fn event() -> Envelope {
    Envelope::new(
        7,
        EventId::from_uuid("0190a6e4-0000-7000-8000-00000000002a".parse().unwrap()),
        NewEvent::new("order", "42", "placed", Payload::raw_json(r#"{"total": 1.10}"#)),
    )
    .with_headers(OwnHeaders::from([
        ("traceparent".into(), "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".into()),
        ("note".into(), "two\r\nlines ü".into()),
    ]))
    .with_created_at(SystemTime::UNIX_EPOCH + Duration::from_micros(1_709_251_199_999_999))
}

fn encoder(config: NatsConfig) -> Encoder {
    Encoder::new(config.parse_publish_settings().unwrap(), &config)
}

fn encode(event: &Envelope) -> Result<Message, PublishError> {
    encoder(NatsConfig::default().with_max_message_bytes(1000)).encode(event)
}

fn headers(message: &Message) -> Vec<(String, String)> {
    let one = |(name, values): (&HeaderName, &Vec<HeaderValue>)| {
        assert_eq!(values.len(), 1, "{name}");
        (name.to_string(), values[0].to_string())
    };
    let mut all: Vec<_> = message.headers.iter().map(one).collect();
    all.sort_unstable();
    all
}

fn with_header(name: &str, value: &str) -> Envelope {
    let mut event = event();
    event.headers = OwnHeaders::from([(name.to_owned(), value.to_owned())]);
    event
}

/// The golden files define the wire format that consumers depend on.
#[test]
fn formats_match_golden_files() {
    for name in FORMATS {
        let config = NatsConfig::default().with_format(name.parse().unwrap());
        let encoder = encoder(config.with_expected_stream("ORDERS"));
        let mut text = String::new();
        for (title, mut event) in golden::events() {
            // NATS does not allow `:` in header names. A separate test covers their encoding.
            event.headers.retain(|name, _| !name.contains(':'));
            let message = encoder.encode(&event).unwrap();
            let mut parts = vec![("(subject)".to_owned(), message.subject.to_string())];
            parts.extend(headers(&message));
            text += &golden::section(title, &parts, &message.body);
        }
        golden::check(format!("{}/tests/golden/{name}.txt", env!("CARGO_MANIFEST_DIR")), &text);
    }
}

#[test]
fn message_size_matches_the_wire_format() {
    let mut event = event();
    event.payload = Payload::bytes(vec![0xff, 0], "application/x-protobuf");
    let message = encode(&event).unwrap();
    // The client writes a version line, one line per header and an empty line.
    let lines: usize = headers(&message).iter().map(|(name, value)| format!("{name}: {value}\r\n").len()).sum();
    assert_eq!(message.header_bytes, "NATS/1.0\r\n".len() + lines + "\r\n".len());
    assert_eq!(message.encoded_len(), message.header_bytes + 2);
}

#[test]
fn event_headers_cannot_override_system_or_control_headers() {
    let mut forged = event();
    let names = [
        "Event-ID",
        "CONTENT-TYPE",
        "aggregate-id",
        "Nats-Msg-Id",
        "nats-msg-id",
        "Orig-Nats-Msg-Id",
        "NATS-Expected-Last-Sequence",
        "Nats-Expected-Stream",
        "Nats-TTL",
        "nats-rollup",
    ];
    forged.headers = names.iter().map(|name| ((*name).to_owned(), "forged".to_owned())).collect();
    forged.headers.insert("message-id".into(), "own".into());
    forged.headers.insert("x-death".into(), "own".into());
    let message = encoder(NatsConfig::default().with_expected_stream("ORDERS")).encode(&forged).unwrap();
    let headers = headers(&message);
    let renamed = headers.iter().filter(|(_, value)| value == "forged").map(|(name, _)| name);
    assert!(renamed.clone().all(|name| !has_control_marker(name)), "{headers:?}");
    assert_eq!(
        renamed.filter_map(|name| wire::original_name(name)).filter(|name| names.contains(&&**name)).count(),
        10
    );
    let value = |name: &str| headers.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str());
    assert_eq!(value("Nats-Msg-Id"), Some(forged.send_key(&message.subject).to_string().as_str()));
    assert_eq!(value("Nats-Expected-Stream"), Some("ORDERS"));
    assert_eq!((value("message-id"), value("x-death")), (Some("own"), Some("own")));
    assert_eq!(headers.len(), 20);
}

#[test]
fn unsafe_header_values_are_percent_encoded() {
    let check = |value: &str, carried: &str| {
        let message = encode(&with_header("note", value)).unwrap();
        let headers = headers(&message);
        assert!(headers.contains(&("note".to_owned(), carried.to_owned())), "{headers:?}");
    };
    check("a b", "a b");
    check(" a b", "%20a%20b");
    check("a ", "a%20");
    check("", "");
    check("a\r\nNats-Msg-Id: other", "a%0D%0ANats-Msg-Id: other");
    check("\r", "%0D");
    check("\0", "%00");
    check("100%", "100%25");
    check("\"\\\t", "\"\\%09");
    check("🦀ü", "%F0%9F%A6%80%C3%BC");
    check(&"x".repeat(10_000), &"x".repeat(10_000));
}

#[test]
fn unsendable_events_are_rejected_with_details() {
    let check = |event: &Envelope, report: &str| {
        let error = encode(event).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert_eq!(error.report(), report);
    };
    let mut large = event();
    large.payload = Payload::raw_json("x".repeat(1001));
    check(&large, "the body has 1001 bytes, max_message_bytes allows 1000");
    check(&with_header("", "v"), "a header has an empty name (0 bytes), which NATS does not allow");
    assert!(encode(&with_header(&"n".repeat(300), "v")).is_ok());
    let mut long = event();
    long.aggregate_type = "*".repeat(1400);
    check(&long, "the topic has 4207 bytes, the broker allows 4000");
    // The longest value that header `h` can have is the limit minus the size of all headers when that value is empty.
    let room = MAX_HEADER_BYTES - encode(&with_header("h", "")).unwrap().header_bytes;
    assert_eq!(encode(&with_header("h", &"v".repeat(room))).unwrap().header_bytes, MAX_HEADER_BYTES);
    check(&with_header("h", &"v".repeat(room + 1)), "the headers take 65536 bytes (body: 15), JetStream allows 65535");
}

#[test]
fn event_data_cannot_select_a_reserved_subject() {
    let subject = |template: &str, aggregate_type: &str| {
        let mut event = event();
        event.aggregate_type = aggregate_type.to_owned();
        encoder(NatsConfig::default().with_topic(template)).encode(&event).map(|message| message.subject.to_string())
    };
    let report = |template: &str, aggregate_type: &str| subject(template, aggregate_type).unwrap_err().report();
    let text = "event data gives the subject `$JS.placed` a prefix reserved for the server";
    assert_eq!(report("{aggregate_type}.{event_type}", "$JS"), text);
    assert!(subject("{aggregate_type}.x", "_INBOX").is_err());
    assert_eq!(subject("x.{aggregate_type}", "$JS").unwrap(), "x.$JS");
    assert_eq!(subject("$KV.bucket.{aggregate_type}", "a.b>*").unwrap(), "$KV.bucket.a%2Eb%3E%2A");
}

#[test]
fn forbidden_header_names_are_percent_encoded() {
    for (name, sent) in [("app:version", "app%3Aversion"), ("a\r\nb c", "a%0D%0Ab%20c"), ("ü", "%C3%BC"), ("5%", "5%")]
    {
        let message = encode(&with_header(name, "v")).unwrap();
        assert!(headers(&message).contains(&(sent.to_owned(), "v".to_owned())), "{sent}");
        assert_eq!(decode_name(sent), name);
    }
}
