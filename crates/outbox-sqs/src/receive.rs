//! Decodes an SQS message into an event, for consumers.
//!
//! The message may have come through an SNS topic. Unless the subscription uses raw delivery, SNS has then wrapped its
//! body and attributes in a JSON envelope, which is removed first.

use std::collections::BTreeMap;

use aws_sdk_sqs::types::Message;
use outbox_aws::decode::decode;
use outbox_core::unstable::add_headers;
use outbox_core::wire::{Format, Received, Unreadable, text_or_hex};

use crate::notification::Notification;

/// Decodes a message that a relay published in the given format, to the queue or to an SNS topic that the queue
/// subscribes to. The subscription may use raw message delivery or the JSON envelope.
///
/// SQS returns attributes only on request: `receive_message().message_attribute_names("All")`.
///
/// ```no_run
/// # async fn shows(message: aws_sdk_sqs::types::Message) -> Result<(), Box<dyn std::error::Error>> {
/// let event = outbox_sqs::receive(&"plain".parse()?, &message)?;
/// println!("{} of {} {}", event.event_type, event.aggregate_type, event.aggregate_id);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Returns [`Unreadable`], naming the invalid attribute or other part. Redelivery will not fix it.
pub fn receive(format: &Format, message: &Message) -> Result<Received, Unreadable> {
    let attributes: BTreeMap<&str, &str> = string_attributes(message).collect();
    let body = message.body().unwrap_or_default();

    let mut binary = binary_attributes(message);
    let mut event = match envelope(&attributes, body) {
        Some(notification) => {
            binary.extend(notification.binary_attributes());
            decode(format, notification.attributes(), &notification.message)?
        }
        None => decode(format, attributes, body)?,
    };

    add_headers(&mut event.headers, binary.into_iter().map(|(name, value)| (name, text_or_hex(&value).into_owned())));
    Ok(event)
}

pub(crate) fn binary_attributes(message: &Message) -> Vec<(String, Vec<u8>)> {
    let attributes = message.message_attributes().into_iter().flatten();
    attributes.filter_map(|(name, value)| Some((name.clone(), value.binary_value()?.clone().into_inner()))).collect()
}

/// Returns the name and value of each attribute that is not binary.
pub(crate) fn string_attributes(message: &Message) -> impl Iterator<Item = (&str, &str)> {
    let attributes = message.message_attributes().into_iter().flatten();
    attributes.filter_map(|(name, value)| Some((name.as_str(), value.string_value()?)))
}

/// Returns the SNS envelope of a message with these string attributes and this body, if it has one.
pub(crate) fn envelope(attributes: &BTreeMap<&str, &str>, body: &str) -> Option<Notification> {
    // Every message from a relay has attributes, unless SNS has moved them into an envelope. A payload that is itself
    // an SNS notification is therefore left intact.
    if attributes.is_empty() { Notification::parse(body) } else { None }
}

#[cfg(test)]
mod tests {
    use aws_sdk_sqs::types::MessageAttributeValue;
    use outbox_core::Payload;
    use outbox_fixtures::publishing::events;
    use outbox_testkit::round_trip;
    use serde_json::json;

    use super::*;
    use crate::config::SqsConfig;
    use crate::encode::encode;

    fn message(attributes: impl IntoIterator<Item = (String, String)>, body: String) -> Message {
        let attributes = attributes.into_iter().map(|(name, value)| {
            let value = MessageAttributeValue::builder().data_type("String").string_value(value);
            (name, value.build().unwrap())
        });
        Message::builder().body(body).set_message_attributes(Some(attributes.collect())).build()
    }

    fn config() -> SqsConfig {
        SqsConfig::new("https://sqs.eu-west-1.amazonaws.com/123456789012/orders")
    }

    fn enveloped(sent: outbox_aws::encode::Message) -> String {
        let attribute = |(name, value): (String, String)| (name, json!({ "Type": "String", "Value": value }));
        let attributes: serde_json::Map<_, _> = sent.attributes.into_iter().map(attribute).collect();
        let topic = "arn:aws:sns:eu-west-1:123456789012:orders";
        json!({ "Type": "Notification", "TopicArn": topic, "Message": sent.body, "MessageAttributes": attributes })
            .to_string()
    }

    #[test]
    fn events_round_trip_in_an_sns_envelope() {
        round_trip::check_round_trips(|format, event| {
            let sent = encode(event, &config().with_format(format.clone())).ok()?;
            Some(receive(format, &message([], enveloped(sent))))
        });
    }

    #[test]
    fn payload_that_is_an_sns_envelope_is_not_unwrapped() {
        let batch = events(2);
        let payload = enveloped(encode(&batch[0], &config()).unwrap());
        let outer = batch[1].clone().with_payload(Payload::raw_json(payload.clone()));
        let sent = encode(&outer, &config()).unwrap();
        let received = receive(&Format::Plain, &message(sent.attributes, sent.body)).unwrap();
        assert_eq!(received.event_id, outer.event_id);
        assert_eq!(received.payload, payload);
    }

    #[test]
    fn events_round_trip() {
        round_trip::check_round_trips(|format, event| {
            let sent = encode(event, &config().with_format(format.clone())).ok()?;
            Some(receive(format, &message(sent.attributes, sent.body)))
        });
    }

    #[test]
    fn decoder_does_not_panic_on_arbitrary_messages() {
        round_trip::check_arbitrary_messages(|format, headers, body| {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let attributes = headers.into_iter().map(|(name, value)| (name, text(&value)));
            let _ = receive(format, &message(attributes, text(&body)));
        });
    }

    #[test]
    fn decode_error_names_the_invalid_part() {
        let check = |name: &str, value: &str, problem: &str| {
            let message = message([(name.to_owned(), value.to_owned())], "?".to_owned());
            assert_eq!(receive(&Format::Plain, &message).unwrap_err().to_string(), problem);
        };
        check("content-encoding", "base64", "the body is not valid base64");
        check("headers", "[1]", "the attribute `headers` is not a JSON object of strings");
        check("x", "y", "the header `event-id` is missing");
        assert!(receive(&Format::Plain, &Message::builder().build()).is_err());
    }
}
