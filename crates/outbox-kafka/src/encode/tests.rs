use std::time::{Duration, SystemTime};

use bytes::Bytes;
use krafka::Record;
use outbox_core::wire::FORMATS;
use outbox_core::wire::Format;
use outbox_core::{ErrorKind, EventId, Headers, NewEvent, Payload};
use outbox_testkit::golden;

use super::*;

fn event() -> Envelope {
    Envelope::new(
        7,
        EventId::from_uuid("0190a6e4-0000-7000-8000-00000000002a".parse().unwrap()),
        NewEvent::new("order", "42", "placed", Payload::raw_json(r#"{"total": 1.10}"#)),
    )
    .with_headers(Headers::from([
        ("traceparent".into(), "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".into()),
        ("note".into(), "two\r\nlines ü".into()),
    ]))
    .with_created_at(SystemTime::UNIX_EPOCH + Duration::from_micros(1_709_251_199_999_999))
}

fn config() -> KafkaConfig {
    KafkaConfig::default().with_max_message_bytes(4096)
}

fn encode(event: &Envelope, template: &TopicTemplate, config: &KafkaConfig) -> Result<Record, PublishError> {
    super::encode(event, template, config).map(|record| record.unpack())
}

fn encoded(event: &Envelope) -> Result<Record, PublishError> {
    encode(event, &topic::parse("{aggregate_type}.{event_type}").unwrap(), &config())
}

/// The golden files define the wire format that consumers depend on.
#[test]
fn formats_match_golden_files() {
    let text = |bytes: &Option<Bytes>| String::from_utf8(bytes.as_ref().unwrap().to_vec()).unwrap();
    for name in FORMATS {
        let config = config().with_format(name.parse().unwrap());
        let template = topic::parse(&config.topic).unwrap();
        let mut found = String::new();
        for (title, event) in golden::events() {
            let record = encode(&event, &template, &config).unwrap();
            // The client derives the partition from the key and sets the timestamp when it sends.
            assert_eq!((record.partition, record.timestamp), (None, None));
            let mut parts = vec![("(topic)".to_owned(), record.topic.clone()), ("(key)".to_owned(), text(&record.key))];
            parts.extend(record.headers.iter().map(|(name, value)| (name.clone(), text(value))));
            found += &golden::section(title, &parts, record.value.as_ref().unwrap());
        }
        golden::check(format!("{}/tests/golden/{name}.txt", env!("CARGO_MANIFEST_DIR")), &found);
    }
}

#[test]
fn binary_payload_key_and_headers_are_not_escaped() {
    let mut event = event();
    event.payload = Payload::bytes(vec![0xff, 0], "application/x-protobuf");
    event.aggregate_id = "ключ\n".into();
    event.headers = Headers::from([("".into(), "".into()), ("bad name:\0".into(), "\r\n".into())]);
    let record = encoded(&event).unwrap();
    assert_eq!(record.value.as_deref(), Some([0xff, 0].as_slice()));
    assert_eq!(record.key.as_deref(), Some("ключ\n".as_bytes()));
    let own: Vec<_> = record.headers[5..].iter().map(|(n, v)| (n.as_str(), v.as_deref().unwrap())).collect();
    let expected: [(&str, &[u8]); 3] =
        [("content-type", b"application/x-protobuf"), ("", b""), ("bad name:\0", b"\r\n")];
    assert_eq!(own, expected);
}

#[test]
fn event_headers_named_like_system_headers_are_renamed() {
    let mut event = event();
    event.headers = Headers::from([
        ("Event-ID".into(), "forged".into()),
        ("CONTENT-TYPE".into(), "forged".into()),
        ("aggregate-id".into(), "forged".into()),
    ]);
    let record = encoded(&event).unwrap();
    let forged = record.headers.iter().filter(|(_, value)| value.as_deref() == Some(b"forged".as_slice()));
    let names: Vec<&str> = forged.map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["outbox-header-CONTENT-TYPE", "outbox-header-Event-ID", "outbox-header-aggregate-id"]);
    assert_eq!(record.headers.len(), 9);
}

/// The expected sizes of single-record batches are derived from the message format in Kafka's documentation.
#[test]
fn batch_size_matches_the_wire_format() {
    let check = |key: usize, value: usize, headers: &[(usize, usize)], bytes: usize| {
        let text = "x".repeat(8);
        let texts = headers.iter().map(|&(name, value)| (&text[..name], &text[..value]));
        let record = PackedRecord::new("t", &text[..key], texts, Some(vec![0; value].into()));
        assert_eq!(record.batch_bytes(), bytes, "{key} {value} {headers:?}");
    };
    // 61 bytes of batch header, 1 of length, 3 of attributes and deltas, 2 of key, 2 of value and 1 of header count.
    check(1, 1, &[], 70);
    check(1, 1, &[(1, 1)], 74);
    // A length of up to 63 takes one varint byte, and 64 takes two. The record is 6 bytes longer than its value, so the
    // record's length needs the second byte from a value of 58 bytes, and the value's length from 64.
    check(0, 57, &[], 125);
    check(0, 58, &[], 127);
    check(0, 63, &[], 132);
    check(0, 64, &[], 134);
    check(0, 8191, &[], 61 + 3 + 3 + 1 + 2 + 8191 + 1);
    check(0, 8192, &[], 61 + 3 + 3 + 1 + 3 + 8192 + 1);
}

#[test]
fn unsendable_events_are_rejected_with_details() {
    let check = |change: &dyn Fn(&mut Envelope), report: &str| {
        let mut event = event();
        change(&mut event);
        let error = encoded(&event).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert_eq!(error.report(), report);
    };
    check(
        &|event| event.payload = Payload::raw_json("x".repeat(3073)),
        "the payload has 3073 bytes, max_message_bytes (4096) leaves 3072 for it",
    );
    check(
        &|event| event.headers = Headers::from([("h".into(), "v".repeat(4096))]),
        "with key and headers the message has 4356 bytes, max_message_bytes allows 4096",
    );
    check(
        &|event| event.headers = (0..10_000).map(|number| (format!("{number}"), String::new())).collect(),
        "the event has 10006 headers, at most 10000 are allowed",
    );
    check(&|event| event.event_type = "é".repeat(41), "the topic has 252 bytes, the broker allows 249");
    let mut largest = event();
    largest.payload = Payload::raw_json("x".repeat(3072));
    assert!(encoded(&largest).is_ok());
}

/// The Java client partitions by the Murmur2 hash of the key. The expected hashes come from Apache Kafka's
/// `UtilsTest.testMurmur2`, and the partition is `toPositive(hash) % partitions` as in
/// `BuiltInPartitioner.partitionForKey`.
#[test]
fn murmur2_partition_matches_the_java_client() {
    let check = |key: &str, hash: i32, of_3: i32, of_12: i32| {
        let ours = krafka::producer::murmur2(key.as_bytes()).cast_signed();
        assert_eq!(ours, hash, "{key}");
        let positive = ours & 0x7fff_ffff;
        assert_eq!((positive % 3, positive % 12), (of_3, of_12), "{key}");
    };
    check("21", -973_932_308, 0, 0);
    check("foobar", -790_332_482, 0, 6);
    check("a-little-bit-long-string", -985_981_536, 2, 8);
    check("a-little-bit-longer-string", -1_486_304_829, 2, 11);
    check("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971, 2, 5);
    check("abc", 479_470_107, 0, 3);
}

#[test]
fn record_is_a_tombstone_only_if_the_configured_tombstone_header_is_true() {
    let (template, enabled) = (topic::parse("orders").unwrap(), config().with_tombstone_header("deleted"));
    for (config, value, is_tombstone) in
        [(&enabled, "true", true), (&enabled, "false", false), (&config(), "true", false)]
    {
        let event = event().with_headers(Headers::from([("deleted".into(), value.into())]));
        let record = encode(&event, &template, config).unwrap();
        assert_eq!((record.value.is_none(), record.key), (is_tombstone, Some("42".into())));
    }
}

#[test]
fn only_a_received_null_is_a_tombstone_without_a_setting() {
    let template = topic::parse("orders").unwrap();
    for (header, is_tombstone) in [(NULL_BODY_HEADER, true), ("outbox-null-payload", false)] {
        let event = event().with_payload(Payload::bytes("", "text/plain"));
        let event = event.with_headers(Headers::from([(header.into(), "true".into())]));
        assert_eq!(encode(&event, &template, &config()).unwrap().value.is_none(), is_tombstone, "{header}");
    }
}

#[test]
fn id_header_replaces_the_event_id_only_if_configured_and_present() {
    let (template, disabled) = (topic::parse("orders").unwrap(), config().with_format(Format::Debezium));
    let (enabled, uuid) = (disabled.clone().with_id_header("outbox-id"), event().event_id.to_string());
    for (config, header, id) in
        [(&enabled, "outbox-id", "7"), (&enabled, "other", &uuid), (&disabled, "outbox-id", &uuid)]
    {
        let event = event().with_headers(Headers::from([(header.into(), "7".into())]));
        let record = encode(&event, &template, config).unwrap();
        assert_eq!(record.headers[0], ("id".to_owned(), Some(id.to_owned().into())));
    }
    assert_eq!(enabled.with_format(Format::Plain).parse_publish_settings().unwrap_err()[0].field, "id_header");
}
