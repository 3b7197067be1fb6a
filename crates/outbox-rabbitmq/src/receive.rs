//! Decodes an AMQP delivery into an event, for consumers.

use bytes::Bytes;
use lapin::message::Delivery;
use lapin::types::AMQPValue;
use outbox_core::wire::{Format, Received, Unreadable};

use crate::encode::{ATTRIBUTE_PREFIX, ATTRIBUTE_PREFIXES};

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
    let text = |value: &AMQPValue| match value {
        AMQPValue::LongString(text) => Some(text.as_bytes().to_vec()),
        AMQPValue::ShortString(text) => Some(text.as_str().into()),
        _ => None,
    };
    let table = properties.headers().iter().flat_map(|table| table.inner());
    let headers = table.filter_map(|(name, value)| Some((name.as_str(), text(value)?)));
    let content_type = properties.content_type().iter().map(|text| ("content-type", text.as_str().into()));
    let is_used =
        |prefix: &&str| properties.headers().iter().any(|table| table.contains_key(&format!("{prefix}specversion")));
    let prefix = ATTRIBUTE_PREFIXES.into_iter().find(is_used).unwrap_or(ATTRIBUTE_PREFIX);
    format.read(headers.chain(content_type), Bytes::copy_from_slice(&delivery.data), prefix)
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
