//! Decodes an AMQP delivery into an event, for consumers.
//!
//! An AMQP message has fixed *properties*, such as `reply_to`, and a table of *headers* with typed values. An event has
//! only headers, so this module flattens both into a list of names and bytes. The message format then reads the event
//! from that list and the body.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, ShortString};
use outbox_core::rfc3339_micros;
use outbox_core::wire::{Format, Received, Unreadable};

use crate::encode::{ATTRIBUTE_PREFIX, ATTRIBUTE_PREFIXES};

/// The last second of the year 9999, where RFC 3339 ends.
const MAX_TIMESTAMP: u64 = 253_402_300_799;

/// Headers that a quorum queue adds. They describe one delivery, not the message.
const DELIVERY_COUNTERS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];

/// Decodes a message that a relay published in the given format.
///
/// Numbers, booleans and timestamps in headers become text. Tables and arrays, such as `x-death`, are omitted. The
/// properties `content_encoding`, `correlation_id`, `reply_to`, `app_id` and `user_id` become headers with `-` for `_`.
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
    let mut all: Vec<(&str, Vec<u8>)> = headers_and_content_type(delivery).collect();

    for (name, value) in metadata_properties(delivery) {
        // `properties_from_headers` copies a header such as `reply_to` to its property. Do not return it twice.
        let is_duplicate = has_header(delivery, name) || has_header(delivery, &name.replace('-', "_"));
        if !is_duplicate {
            all.push((name, value.as_str().into()));
        }
    }

    format.read(all, Bytes::copy_from_slice(&delivery.data), attribute_prefix(delivery))
}

/// Returns the headers of a message that the subscriber passes on undecoded. It may come from another producer, so the
/// list also has the properties that identify it, and its exchange. If a header and a property have the same name, only
/// the header is returned.
#[cfg(feature = "subscriber")]
pub(crate) fn headers_and_properties(delivery: &Delivery) -> Vec<(&str, Vec<u8>)> {
    let mut all: Vec<(&str, Vec<u8>)> = headers_and_content_type(delivery).collect();

    let metadata = metadata_properties(delivery).map(|(name, value)| (name, value.to_string()));
    for (name, value) in metadata.chain(identifying_properties(delivery)) {
        if !value.is_empty() && !has_header(delivery, name) {
            all.push((name, value.into_bytes()));
        }
    }
    all
}

/// Returns the message's ID, type, time and exchange, with their header names.
#[cfg(feature = "subscriber")]
fn identifying_properties(delivery: &Delivery) -> Vec<(&'static str, String)> {
    let properties = &delivery.properties;
    let mut found = Vec::new();

    if let Some(id) = properties.message_id() {
        found.push(("message-id", id.to_string()));
    }
    if let Some(kind) = properties.kind() {
        found.push(("type", kind.to_string()));
    }
    if let Some(seconds) = properties.timestamp() {
        found.push(("timestamp", timestamp(*seconds)));
    }
    found.push(("amqp-exchange", delivery.exchange.to_string()));

    found
}

/// Returns the properties that become an event's headers, with their header names. The message ID, type and timestamp
/// are not among them, because the relay fills those with fields that the event already has.
fn metadata_properties(delivery: &Delivery) -> impl Iterator<Item = (&'static str, &ShortString)> {
    let properties = &delivery.properties;
    let named = [
        ("content-encoding", properties.content_encoding()),
        ("correlation-id", properties.correlation_id()),
        ("reply-to", properties.reply_to()),
        ("app-id", properties.app_id()),
        ("user-id", properties.user_id()),
    ];

    named.into_iter().filter_map(|(name, value)| match value {
        Some(text) if !text.as_str().is_empty() => Some((name, text)),
        _ => None,
    })
}

/// Returns the prefix of the message's CloudEvents attributes, or the default one if it has none.
fn attribute_prefix(delivery: &Delivery) -> &'static str {
    let Some(table) = delivery.properties.headers() else { return ATTRIBUTE_PREFIX };

    ATTRIBUTE_PREFIXES
        .into_iter()
        .find(|prefix| table.contains_key(&format!("{prefix}specversion")))
        .unwrap_or(ATTRIBUTE_PREFIX)
}

/// Whether the message has a header with this name, ignoring case. One that [`header_value`] omits does not count.
fn has_header(delivery: &Delivery, name: &str) -> bool {
    header_table(delivery)
        .any(|(other, value)| other.as_str().eq_ignore_ascii_case(name) && header_value(name, value).is_some())
}

/// Returns the headers that [`header_value`] can convert, followed by the content type.
fn headers_and_content_type(delivery: &Delivery) -> impl Iterator<Item = (&str, Vec<u8>)> {
    let headers =
        header_table(delivery).filter_map(|(name, value)| Some((name.as_str(), header_value(name.as_str(), value)?)));
    let content_type = delivery.properties.content_type().as_ref().map(|value| ("content-type", value.as_str().into()));

    headers.chain(content_type)
}

fn header_table(delivery: &Delivery) -> impl Iterator<Item = (&ShortString, &AMQPValue)> {
    delivery.properties.headers().iter().flat_map(|table| table.inner())
}

/// Converts an AMQP value to a header's value. Returns `None` to omit the header, for example a table or an array.
fn header_value(name: &str, value: &AMQPValue) -> Option<Vec<u8>> {
    match value {
        AMQPValue::LongString(text) => Some(text.as_bytes().to_vec()),
        AMQPValue::ShortString(text) => Some(text.as_str().into()),
        AMQPValue::ByteArray(bytes) => Some(bytes.as_slice().to_vec()),
        // A CloudEvent's `time` must be RFC 3339. Passing this one on as a number would make the event unreadable.
        AMQPValue::Timestamp(seconds) if *seconds > MAX_TIMESTAMP && is_cloudevents_time(name) => None,
        AMQPValue::Timestamp(seconds) => Some(timestamp(*seconds).into_bytes()),
        _ if DELIVERY_COUNTERS.contains(&name) => None,
        _ => scalar(value).map(String::into_bytes),
    }
}

fn is_cloudevents_time(name: &str) -> bool {
    name.strip_suffix("time").is_some_and(|prefix| ATTRIBUTE_PREFIXES.contains(&prefix))
}

/// Formats a timestamp as RFC 3339. One that is out of range, usually because it counts milliseconds, stays a number.
fn timestamp(seconds: u64) -> String {
    if seconds > MAX_TIMESTAMP {
        return seconds.to_string();
    }
    rfc3339_micros(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
}

/// Returns the text of a boolean or a number.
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
        AMQPValue::Float(value) => value.to_string(),
        AMQPValue::Double(value) => value.to_string(),
        AMQPValue::DecimalValue(decimal) => {
            let number = f64::from(decimal.value.cast_signed()) / 10_f64.powi(decimal.scale.into());
            let places = usize::from(decimal.scale);
            format!("{number:.places$}")
        }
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
        assert_eq!(headers_and_content_type(&message).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn boolean_and_integer_attributes_become_text() {
        let mut table = FieldTable::default();
        table.insert("cloudEvents_sampled".into(), AMQPValue::Boolean(true));
        table.insert("cloudEvents_sequence".into(), AMQPValue::LongInt(-7));
        table.insert("x-delivery-count".into(), AMQPValue::LongLongInt(2));
        let message = delivery(BasicProperties::default().with_headers(table), b"");
        let expected = [("cloudEvents_sampled", b"true".to_vec()), ("cloudEvents_sequence", b"-7".to_vec())];
        assert_eq!(headers_and_content_type(&message).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn decoded_event_gains_only_the_properties_that_it_lacks() {
        let mut event = outbox_fixtures::publishing::events(1).remove(0);
        event.headers.insert("reply_to".to_owned(), "replies".to_owned());
        let topic = TopicTemplate::parse("t", TopicSyntax::new(255)).unwrap();
        let sent = encode(&event, &topic, &Format::Plain, ATTRIBUTE_PREFIX, 10_000).unwrap();
        let properties = sent.properties.with_reply_to("replies".into()).with_content_encoding("gzip".into());
        let received = receive(&Format::Plain, &delivery(properties, b"")).unwrap();
        let found = ["content-encoding", "reply-to", "message-id", "type"].map(|name| received.header(name));
        assert_eq!(found, [Some("gzip"), None, None, None]);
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
