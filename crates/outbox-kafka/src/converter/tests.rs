use krafka::Record;
use outbox_core::wire::Format;
use outbox_core::{Envelope, ErrorKind, EventId, NewEvent, PublishError};

use super::*;
use crate::KafkaConfig;

#[derive(Deserialize)]
struct Case {
    converter: Converter,
    aggregate_id: String,
    column: String,
    payload: Option<String>,
    key: String,
    value: Option<String>,
}

fn config(converter: Converter) -> KafkaConfig {
    KafkaConfig::default().with_format(Format::Debezium).with_key_converter(converter).with_value_converter(converter)
}

fn event(aggregate_id: String, payload: Payload) -> Envelope {
    Envelope::new(1, EventId::from_uuid(uuid::Uuid::nil()), NewEvent::new("order", aggregate_id, "placed", payload))
}

fn encode(event: &Envelope, config: &KafkaConfig) -> Result<Record, PublishError> {
    crate::encode::encode(event, &config.parse_publish_settings().unwrap(), config).map(|record| record.unpack())
}

#[test]
fn keys_and_values_match_debezium_byte_for_byte() {
    for line in include_str!("../../tests/golden/connect-converters.txt").lines().filter(|line| !line.starts_with('#'))
    {
        let case: Case = serde_json::from_str(line).unwrap();
        let deleted = case.payload.is_none();
        let text = case.payload.unwrap_or_else(|| "null".to_owned());
        let payload = match case.column.as_str() {
            "text" => Payload::bytes(text, "text/plain; charset=utf-8"),
            "bytea" => Payload::bytes(STANDARD.decode(text).unwrap(), "application/octet-stream"),
            _ => Payload::raw_json(text),
        };
        let mut event = event(case.aggregate_id, payload);
        event.headers.insert("deleted".into(), deleted.to_string());
        let record = encode(&event, &config(case.converter).with_tombstone_header("deleted")).unwrap();
        assert_eq!(record.key, Some(Bytes::from(case.key)), "{line}");
        assert_eq!(record.value, case.value.map(Bytes::from), "{line}");
    }
}

#[test]
fn size_limit_applies_to_the_converted_value() {
    let event = event("42".to_owned(), Payload::bytes("\n".repeat(2000), "text/plain"));
    let limited = |converter| encode(&event, &config(converter).with_max_message_bytes(4096));
    let _ = limited(Converter::String).unwrap();
    assert_eq!(limited(Converter::Json).unwrap_err().kind(), ErrorKind::Rejected);
}

#[test]
fn json_value_converter_is_rejected_with_the_plain_format_but_string_converter_is_accepted() {
    let plain = config(Converter::Json).with_format(Format::Plain);
    assert_eq!(plain.parse_publish_settings().unwrap_err()[0].field, "value_converter");
    plain.with_value_converter(Converter::String).parse_publish_settings().unwrap();
}
