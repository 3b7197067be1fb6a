//! Decodes an SQS message into an event, for consumers.

use std::collections::BTreeMap;

use aws_sdk_sqs::types::Message;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_core::wire::{Format, Received, Unreadable, decode_header};

use crate::encode::CLOUDEVENTS_PREFIX;
use crate::encode::attributes::{BASE64, CONTENT_ENCODING, HEADERS};

/// Decodes a message that a relay published in the given format.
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
    let given = message.message_attributes().into_iter().flatten();
    let mut attributes: BTreeMap<&str, &str> =
        given.filter_map(|(name, value)| Some((name.as_str(), value.string_value()?))).collect();
    let mut body = message.body().unwrap_or_default().as_bytes().to_vec();
    if attributes.get(CONTENT_ENCODING) == Some(&BASE64) {
        attributes.remove(CONTENT_ENCODING);
        let decoded = STANDARD.decode(body);
        body = decoded.map_err(|error| Unreadable::new("the body", "is not valid base64").with_source(error))?;
    }
    // Values in the `headers` JSON object are stored verbatim, whereas attribute values are percent-encoded.
    let rest = attributes.remove(HEADERS).map(serde_json::from_str::<BTreeMap<String, String>>).transpose();
    let rest = rest.map_err(|error| {
        Unreadable::new("the attribute `headers`", "is not a JSON object of strings").with_source(error)
    })?;
    let attributes =
        attributes.into_iter().map(|(name, value)| (name.to_owned(), decode_header(name, value.as_bytes())));
    let rest = rest.into_iter().flatten().map(|(name, value)| (name, value.into_bytes()));
    format.read(attributes.chain(rest), body.into(), CLOUDEVENTS_PREFIX)
}

#[cfg(test)]
mod tests {
    use aws_sdk_sqs::types::MessageAttributeValue;
    use outbox_testkit::round_trip;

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

    #[test]
    fn events_round_trip() {
        round_trip::events_come_back(|format, event| {
            let config = SqsConfig::new("https://sqs.eu-west-1.amazonaws.com/123456789012/orders");
            let sent = encode(event, &config.with_format(format.clone())).ok()?;
            Some(receive(format, &message(sent.attributes, sent.body)))
        });
    }

    #[test]
    fn decoder_does_not_panic_on_arbitrary_messages() {
        round_trip::foreign_messages_do_no_harm(|format, headers, body| {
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
