//! Decodes an AMQP delivery into an event, for consumers.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use lapin::message::Delivery;
use lapin::types::AMQPValue;
use outbox_core::rfc3339_micros;
use outbox_core::wire::{Format, Received, Unreadable};

use crate::encode::{ATTRIBUTE_PREFIX, ATTRIBUTE_PREFIXES};

/// The last second of the year 9999, where RFC 3339 ends.
const MAX_TIMESTAMP: u64 = 253_402_300_799;

/// Decodes a message that a relay published in the given format.
///
/// Non-string headers, such as `x-death`, are omitted.
///
/// ```no_run
/// # async fn shows(delivery: lapin::message::Delivery) -> Result<(), Box<dyn std::error::Error>> {
/// let event = outbox_rabbitmq::receive(&"plain".parse()?, &delivery)?;
/// println!("{} of {} {}", event.event_type, event.aggregate_type, event.aggregate_id);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid header or other part. Redelivery will not fix it.
pub fn receive(format: &Format, delivery: &Delivery) -> Result<Received, Unreadable> {
    let properties = &delivery.properties;
    let is_used =
        |prefix: &&str| properties.headers().iter().any(|table| table.contains_key(&format!("{prefix}specversion")));
    let prefix = ATTRIBUTE_PREFIXES.into_iter().find(is_used).unwrap_or(ATTRIBUTE_PREFIX);
    format.read(headers(delivery), Bytes::copy_from_slice(&delivery.data), prefix)
}

/// Returns the string headers, a CloudEvent's time and the content type.
pub(crate) fn headers(delivery: &Delivery) -> impl Iterator<Item = (&str, Vec<u8>)> {
    let table = delivery.properties.headers().iter().flat_map(|table| table.inner());
    let headers = table.filter_map(|(name, value)| Some((name.as_str(), text(name.as_str(), value)?)));
    let content_type = delivery.properties.content_type().iter();
    headers.chain(content_type.map(|value| ("content-type", value.as_str().as_bytes().to_vec())))
}

fn text(name: &str, value: &AMQPValue) -> Option<Vec<u8>> {
    let is_time = || name.strip_suffix("time").is_some_and(|prefix| ATTRIBUTE_PREFIXES.contains(&prefix));
    match value {
        AMQPValue::LongString(text) => Some(text.as_bytes().to_vec()),
        AMQPValue::ShortString(text) => Some(text.as_str().into()),
        AMQPValue::Timestamp(seconds @ 0..=MAX_TIMESTAMP) if is_time() => {
            Some(rfc3339_micros(SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds)).into_bytes())
        }
        _ if ATTRIBUTE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) => scalar(value).map(String::into_bytes),
        _ => None,
    }
}

/// Returns the canonical text of a CloudEvents Boolean or Integer.
fn scalar(value: &AMQPValue) -> Option<String> {
    Some(match value {
        AMQPValue::Boolean(value) => value.to_string(),
        AMQPValue::ShortShortInt(value) => value.to_string(),
        AMQPValue::ShortShortUInt(value) => value.to_string(),
        AMQPValue::ShortInt(value) => value.to_string(),
        AMQPValue::ShortUInt(value) => value.to_string(),
        AMQPValue::LongInt(value) => value.to_string(),
        AMQPValue::LongUInt(value) => value.to_string(),
        AMQPValue::LongLongInt(value) => value.to_string(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use lapin::BasicProperties;
    use lapin::types::{FieldTable, ShortString};
    use outbox_core::{TopicSyntax, TopicTemplate};
    use outbox_testkit::round_trip;

    use super::*;
    use crate::encode::encode;

    fn delivery(properties: BasicProperties, body: &[u8]) -> Delivery {
        let mut delivery = Delivery::mock(1, "e".into(), "k".into(), false, body.to_vec());
        delivery.properties = properties;
        delivery
    }

    #[test]
    fn events_round_trip() {
        let topic = TopicTemplate::parse("t", TopicSyntax::new(255)).unwrap();
        round_trip::events_come_back(|format, event| {
            let message = encode(event, &topic, format, ATTRIBUTE_PREFIX, 10_000).ok()?;
            Some(receive(format, &delivery(message.properties, &message.body)))
        });
    }

    #[test]
    fn decoder_does_not_panic_on_arbitrary_messages() {
        round_trip::foreign_messages_do_no_harm(|format, headers, body| {
            let mut table = FieldTable::default();
            let mut properties = BasicProperties::default();
            for (name, value) in headers {
                let text = String::from_utf8_lossy(&value);
                if name == "content-type" {
                    properties = properties.with_content_type(ShortString::try_new(&*text).unwrap_or_default());
                    continue;
                }
                let is_table = text == "{}";
                let text = AMQPValue::LongString(value.into());
                let value = if is_table { AMQPValue::FieldTable(FieldTable::default()) } else { text };
                table.insert(name.into(), value);
            }
            let _ = receive(format, &delivery(properties.with_headers(table), &body));
        });
    }

    #[test]
    fn foreign_cloudevent_keeps_its_content_type_and_timestamp() {
        let mut table = FieldTable::default();
        table.insert("cloudEvents_time".into(), AMQPValue::Timestamp(60));
        table.insert("ce-time".into(), AMQPValue::Timestamp(u64::MAX));
        let message =
            delivery(BasicProperties::default().with_headers(table).with_content_type("text/xml".into()), b"");
        let expected =
            [("cloudEvents_time", b"1970-01-01T00:01:00.000000Z".to_vec()), ("content-type", b"text/xml".to_vec())];
        assert_eq!(headers(&message).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn boolean_and_integer_attributes_become_text() {
        let mut table = FieldTable::default();
        table.insert("cloudEvents_sampled".into(), AMQPValue::Boolean(true));
        table.insert("cloudEvents_sequence".into(), AMQPValue::LongInt(-7));
        table.insert("x-delivery-count".into(), AMQPValue::LongLongInt(2));
        let message = delivery(BasicProperties::default().with_headers(table), b"");
        let expected = [("cloudEvents_sampled", b"true".to_vec()), ("cloudEvents_sequence", b"-7".to_vec())];
        assert_eq!(headers(&message).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn decode_error_names_the_invalid_header() {
        let mut table = FieldTable::default();
        table.insert("event-id".into(), AMQPValue::LongString("x".into()));
        let error =
            receive(&Format::Plain, &delivery(BasicProperties::default().with_headers(table), b"")).unwrap_err();
        assert_eq!(error.to_string(), "the header `event-id` is not a UUID");
        let error = receive(&Format::Plain, &delivery(BasicProperties::default(), b"")).unwrap_err();
        assert_eq!(error.to_string(), "the header `event-id` is missing");
    }
}
