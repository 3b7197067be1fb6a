//! Decodes an AMQP delivery into an event, for consumers.
//!
//! An AMQP message has fixed properties, such as `reply_to`, and a table of headers with typed values. An event has
//! only headers, so this module flattens both into a list of names and bytes. The message format then reads the event
//! from that list and the body.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use lapin::message::Delivery;
use lapin::types::{AMQPValue, ShortString};
use outbox_core::rfc3339_micros;
use outbox_core::unstable::add_headers;
use outbox_core::wire::{Format, Received, Unreadable, text_or_hex};
use serde_json::Value;

use crate::encode::{ATTRIBUTE_PREFIX, ATTRIBUTE_PREFIXES, DELIVERY_COUNTERS};

/// The last second of the year 9999, where RFC 3339 ends.
const MAX_TIMESTAMP: u64 = 253_402_300_799;

/// Decodes a message that a relay published in the given format.
///
/// Numbers, booleans and timestamps in headers become text. Tables and arrays, such as `x-death`, become JSON. The
/// properties `content_encoding`, `correlation_id`, `reply_to`, `app_id`, `user_id`, `priority` and `expiration` become
/// headers with `-` for `_`.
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
    let mut all = headers_and_content_type(delivery);
    let mut extra = extra_headers(delivery);

    for (name, value) in metadata_properties(delivery) {
        // `properties_from_headers` copies a header such as `reply_to` to its property. Do not return it twice.
        if !has_header_with_value(delivery, &name.replace('-', "_"), value.as_str()) {
            add_property(delivery, name, value.to_string(), &mut all, &mut extra);
        }
    }

    let mut event = format.read(all, Bytes::copy_from_slice(&delivery.data), attribute_prefix(delivery))?;
    add_headers(&mut event.headers, extra);
    Ok(event)
}

/// Returns a message that the subscriber passes on undecoded. It may come from another producer, so its headers also
/// have the properties that identify it, and its exchange.
#[cfg(feature = "subscriber")]
pub(crate) fn original(delivery: &Delivery) -> outbox_core::Undecodable {
    let mut all = headers_and_content_type(delivery);
    let mut extra = extra_headers(delivery);

    let metadata = metadata_properties(delivery).map(|(name, value)| (name, value.to_string()));
    for (name, value) in metadata.chain(identifying_properties(delivery)) {
        if !value.is_empty() {
            add_property(delivery, name, value, &mut all, &mut extra);
        }
    }

    let mut message = outbox_core::Undecodable::from_raw(all, Bytes::copy_from_slice(&delivery.data));
    message.extra_headers.extend(extra);
    message
}

/// Adds a property to `headers`. If a header has the same name and another value, it is added to `extra` instead.
fn add_property<'a>(
    delivery: &Delivery,
    name: &'a str,
    value: String,
    headers: &mut Vec<(&'a str, Vec<u8>)>,
    extra: &mut Vec<(String, String)>,
) {
    if header_values(delivery, name).next().is_none() {
        headers.push((name, value.into_bytes()));
    } else if !has_header_with_value(delivery, name, &value) {
        extra.push((name.to_owned(), value));
    }
}

/// Returns the headers that [`header_value`] leaves out, and the properties that instruct the broker. The event gets
/// them, but a mapping does not read them: `x-death`, for example, differs between the deliveries of one message.
fn extra_headers(delivery: &Delivery) -> Vec<(String, String)> {
    let mut extra = Vec::new();
    for (name, value) in header_table(delivery) {
        let name = name.as_str();
        if header_value(name, value).is_none() && !DELIVERY_COUNTERS.contains(&name) {
            let text = match to_json(value) {
                Value::Null => String::new(),
                Value::String(text) => text,
                structured => structured.to_string(),
            };
            extra.push((name.to_owned(), text));
        }
    }

    let priority = delivery.properties.priority().map(|priority| priority.to_string());
    let expiration = delivery.properties.expiration().as_ref().map(ShortString::to_string);
    for (name, value) in [("priority", priority), ("expiration", expiration)] {
        if let Some(value) = value
            && !has_header_with_value(delivery, name, &value)
        {
            extra.push((name.to_owned(), value));
        }
    }
    extra
}

/// Converts an AMQP value to JSON. A number that JSON cannot hold, such as NaN, becomes a string.
fn to_json(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::FieldArray(items) => items.as_slice().iter().map(to_json).collect(),
        AMQPValue::FieldTable(table) => {
            Value::Object(table.inner().iter().map(|(name, value)| (name.to_string(), to_json(value))).collect())
        }
        AMQPValue::LongString(text) => text_or_hex(text.as_bytes()).into(),
        AMQPValue::ShortString(text) => text.as_str().into(),
        AMQPValue::ByteArray(bytes) => text_or_hex(bytes.as_slice()).into(),
        AMQPValue::Timestamp(seconds) => timestamp(*seconds).into(),
        _ => match scalar(value) {
            Some(text) => serde_json::from_str(&text).unwrap_or(Value::String(text)),
            None => Value::Null,
        },
    }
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

/// Returns the values of the headers with this name, ignoring case. One that [`header_value`] leaves out does not count.
fn header_values<'a>(delivery: &'a Delivery, name: &'a str) -> impl Iterator<Item = Vec<u8>> {
    header_table(delivery)
        .filter(move |(other, _)| other.as_str().eq_ignore_ascii_case(name))
        .filter_map(move |(_, value)| header_value(name, value))
}

fn has_header_with_value(delivery: &Delivery, name: &str, value: &str) -> bool {
    header_values(delivery, name).any(|found| found == value.as_bytes())
}

/// Returns the headers that [`header_value`] can convert, followed by the content type unless it is among them.
fn headers_and_content_type(delivery: &Delivery) -> Vec<(&str, Vec<u8>)> {
    let mut headers: Vec<_> = header_table(delivery)
        .filter_map(|(name, value)| Some((name.as_str(), header_value(name.as_str(), value)?)))
        .collect();

    if let Some(content_type) = delivery.properties.content_type() {
        let header = ("content-type", content_type.as_str().as_bytes().to_vec());
        if !headers.contains(&header) {
            headers.push(header);
        }
    }
    headers
}

fn header_table(delivery: &Delivery) -> impl Iterator<Item = (&ShortString, &AMQPValue)> {
    delivery.properties.headers().iter().flat_map(|table| table.inner())
}

/// Converts an AMQP value to a header's value. Returns `None` for one that is not a single value, such as a table.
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
        round_trip::check_round_trips(|format, event| {
            let message = encode(event, &topic, format, ATTRIBUTE_PREFIX, 10_000).ok()?;
            Some(receive(format, &delivery(message.properties, &message.body)))
        });
    }

    #[test]
    fn decoder_does_not_panic_on_arbitrary_messages() {
        round_trip::check_arbitrary_messages(|format, headers, body| {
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
        assert_eq!(headers_and_content_type(&message), expected);
    }

    #[test]
    fn boolean_and_integer_attributes_become_text() {
        let mut table = FieldTable::default();
        table.insert("cloudEvents_sampled".into(), AMQPValue::Boolean(true));
        table.insert("cloudEvents_sequence".into(), AMQPValue::LongInt(-7));
        table.insert("x-delivery-count".into(), AMQPValue::LongLongInt(2));
        let message = delivery(BasicProperties::default().with_headers(table), b"");
        let expected = [("cloudEvents_sampled", b"true".to_vec()), ("cloudEvents_sequence", b"-7".to_vec())];
        assert_eq!(headers_and_content_type(&message), expected);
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
    fn structured_headers_and_hidden_properties_arrive() {
        let event = outbox_fixtures::publishing::events(1).remove(0);
        let topic = TopicTemplate::parse("t", TopicSyntax::new(255)).unwrap();
        let sent = encode(&event, &topic, &Format::Plain, ATTRIBUTE_PREFIX, 10_000).unwrap();

        let mut death = FieldTable::default();
        death.insert("count".into(), AMQPValue::LongLongInt(2));
        death.insert("keys".into(), AMQPValue::FieldArray(vec![AMQPValue::LongString("a".into())].into()));
        let mut table = sent.properties.headers().clone().unwrap();
        table.insert("x-death".into(), AMQPValue::FieldArray(vec![AMQPValue::FieldTable(death)].into()));
        table.insert("eta".into(), AMQPValue::Void);
        table.insert("app-id".into(), AMQPValue::LongString("header".into()));
        let properties = sent.properties.with_headers(table).with_app_id("property".into()).with_priority(3);
        let message = delivery(properties, b"");

        let expected = [
            ("x-death", r#"[{"count":2,"keys":["a"]}]"#),
            ("eta", ""),
            ("app-id", "header"),
            ("app-id-1", "property"),
            ("priority", "3"),
        ];
        let received = receive(&Format::Plain, &message).unwrap();
        for (name, value) in expected {
            assert_eq!(received.header(name), Some(value), "{name}");
        }

        #[cfg(feature = "subscriber")]
        {
            let kept = original(&message);
            for (name, value) in expected {
                assert_eq!(kept.all_headers()[name], value, "{name}");
            }
            assert!(!kept.headers.contains_key("x-death"), "a dead letter's ID is derived from these");
        }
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
