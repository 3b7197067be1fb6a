use std::time::{Duration, UNIX_EPOCH};

use outbox_core::wire::FORMATS;
use outbox_core::{EventId, Headers, NewEvent, Payload};
use outbox_testkit::golden;

use super::*;

const ID: &str = "0190a6e4-0000-7000-8000-00000000002a";

fn event() -> Envelope {
    Envelope::new(
        7,
        EventId::from_uuid(ID.parse().unwrap()),
        NewEvent::new("order", "42", "placed", Payload::raw_json(r#"{"total": 1.10}"#)),
    )
    .with_created_at(UNIX_EPOCH + Duration::from_micros(1_709_251_199_999_999))
}

fn standard() -> SqsConfig {
    SqsConfig::new("https://sqs.eu-west-1.amazonaws.com/123456789012/orders")
}

fn fifo() -> SqsConfig {
    SqsConfig::new("https://sqs.eu-west-1.amazonaws.com/123456789012/orders.fifo")
}

/// Events that exercise SQS-specific encoding, in addition to [`golden::events`].
fn sqs_specific_events() -> [(&'static str, Envelope); 2] {
    let mut few = event();
    few.headers = Headers::from([("tenant".into(), "100% \u{fc}".into()), ("Event-Id".into(), "forged".into())]);
    let mut escaped = event();
    escaped.payload = Payload::raw_json("{\"note\": \"\u{ffff}\"}");
    [("few headers", few), ("json with a character that sqs refuses", escaped)]
}

/// The golden files define the wire format that consumers depend on.
#[test]
fn formats_match_golden_files() {
    for name in FORMATS {
        let config = fifo().with_format(name.parse().unwrap());
        let mut text = String::new();
        for (title, event) in golden::events().into_iter().chain(sqs_specific_events()) {
            let message = match encode(&event, &config) {
                Ok(message) => message,
                Err(error) => {
                    text += &golden::section(title, &[("(not sent)".to_owned(), error.to_string())], b"");
                    continue;
                }
            };
            let fields = [("(group)", message.group_id), ("(deduplication)", message.deduplication_id)];
            let mut parts: Vec<_> = fields.map(|(name, value)| (name.to_owned(), value.unwrap())).into();
            parts.extend(message.attributes);
            text += &golden::section(title, &parts, message.body.as_bytes());
        }
        golden::check(format!("{}/tests/golden/{name}.txt", env!("CARGO_MANIFEST_DIR")), &text);
    }
}

#[test]
fn json_stored_as_bytes_is_not_escaped() {
    let check = |payload: Payload, base64: bool| {
        let message = encode(&event().with_payload(payload), &standard()).unwrap();
        let marked = message.attributes.iter().any(|(name, value)| name == "content-encoding" && value == "base64");
        assert_eq!(marked, base64, "{}", message.body);
    };
    check(Payload::raw_json("\"\u{ffff}\""), false);
    check(Payload::bytes("\"\u{ffff}\"", "application/json"), true);
    check(Payload::bytes("\"x\"", "application/json"), false);
    check(Payload::bytes("\u{ffff}", "text/plain"), true);
}

#[test]
fn only_fifo_messages_have_group_and_deduplication_ids() {
    let ids = |config: SqsConfig| {
        let message = encode(&event(), &config).unwrap();
        (message.group_id, message.deduplication_id)
    };
    assert_eq!(ids(standard()), (None, None));
    assert_eq!(ids(fifo()), (Some("42".to_owned()), Some(event().send_key("orders.fifo").to_string())));
}

#[test]
fn empty_body_is_rejected() {
    let error = encode(&event().with_payload(Payload::bytes("", "text/plain")), &standard()).unwrap_err();
    assert_eq!(error.to_string(), "rejected: the payload is empty; SQS does not accept empty messages");
}

#[test]
fn size_limit_counts_body_and_attributes() {
    let max = 1024;
    let config = standard().with_max_message_bytes(max);
    let filled = |payload: Vec<u8>| event().with_payload(Payload::bytes(payload, "text/plain"));
    let overhead = encode(&filled(vec![b'x']), &config).unwrap().bytes - 1;
    let names = "event-idevent-typeaggregate-typeaggregate-idcreated-atcontent-type".len() + 6 * "String".len();
    let values = ID.len() + "placed".len() + "order".len() + "42".len() + "2024-02-29T23:59:59.999999Z".len();
    assert_eq!(overhead, names + values + "text/plain".len());

    assert_eq!(encode(&filled(vec![b'x'; max - overhead]), &config).unwrap().bytes, max);
    let check = |payload: Vec<u8>, body: usize, overhead: usize| {
        let error = encode(&filled(payload), &config).unwrap_err();
        let sum = body + overhead;
        let expected = format!(
            "rejected: the message has {sum} bytes ({body} of body, {overhead} of attributes), max_message_bytes allows \
             1024"
        );
        assert_eq!(error.to_string(), expected);
    };
    check(vec![b'x'; max - overhead + 1], max - overhead + 1, overhead);
    check(vec![b'x'; 5000], 5000, overhead);
    // Base64 adds a third to the body, and the `content-encoding` attribute counts too.
    check(vec![0xff; 612], 816, overhead + "content-encodingStringbase64".len());
}
