//! Encodes an event as a Pub/Sub message. Performs no I/O.
//!
//! The limits come from <https://cloud.google.com/pubsub/quotas#resource_limits>. The emulator does not enforce them, so
//! the unit tests of this module cover them.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use outbox_core::wire::{self, Format};
use outbox_core::{Envelope, PublishError};
use serde::Serialize;

use crate::error::rejected;
use crate::topic::RESERVED_PREFIX;

/// The maximum size of a message's data, attributes and ordering key. A request may have 10 MB, and its JSON encodes
/// the data in base64.
pub(crate) const MAX_MESSAGE_BYTES: usize = 7_000_000;
const MAX_ATTRIBUTES: usize = 100;
const MAX_ATTRIBUTE_NAME_BYTES: usize = 256;
const MAX_ATTRIBUTE_VALUE_BYTES: usize = 1024;
const MAX_ORDERING_KEY_BYTES: usize = 1024;

/// The reserved names in which Google's own clients send the trace context.
const TRACE_ATTRIBUTES: [&str; 2] = ["googclient_traceparent", "googclient_tracestate"];
const CLOUDEVENTS_PREFIX: &str = "ce-";
const CLOUDEVENTS_CONTENT_TYPE: &str = "application/cloudevents";

/// A `PubsubMessage` of the REST API.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Message {
    /// The body in base64.
    data: String,
    /// Never empty, so that Pub/Sub accepts a message without data.
    attributes: BTreeMap<String, String>,
    ordering_key: String,
    /// The size that counts towards [`MAX_MESSAGE_BYTES`].
    #[serde(skip)]
    pub(crate) bytes: usize,
}

/// Encodes one event.
///
/// # Errors
/// Returns `Rejected` if the message would exceed one of Pub/Sub's limits.
pub(crate) fn encode(event: &Envelope, format: &Format) -> Result<Message, PublishError> {
    // An empty key would turn ordering off.
    let ordering_key = event.aggregate_id.clone();
    if !(1..=MAX_ORDERING_KEY_BYTES).contains(&ordering_key.len()) {
        let length = ordering_key.len();
        return Err(rejected(format!(
            "the aggregate ID has {length} bytes; an ordering key must have 1 to {MAX_ORDERING_KEY_BYTES}"
        )));
    }

    let mut rendered = format.render(event, CLOUDEVENTS_PREFIX);
    rendered.rename_reserved(is_reserved);
    let mut attributes = attributes(&rendered)?;

    let attribute_bytes: usize = attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
    let bytes = rendered.body.len() + attribute_bytes + ordering_key.len();
    if bytes > MAX_MESSAGE_BYTES {
        return Err(rejected(format!(
            "the message has {bytes} bytes with its attributes; the limit for Pub/Sub is {MAX_MESSAGE_BYTES}"
        )));
    }

    // Go's CloudEvents SDK recognizes structured mode only by this spelling. The event is not refused for its sake.
    if rendered.content_type.starts_with(CLOUDEVENTS_CONTENT_TYPE) && attributes.len() < MAX_ATTRIBUTES {
        attributes.insert("Content-Type".to_owned(), rendered.content_type.into_owned());
    }

    Ok(Message { data: BASE64.encode(&rendered.body), attributes, ordering_key, bytes })
}

fn attributes(message: &wire::Message<'_>) -> Result<BTreeMap<String, String>, PublishError> {
    let mut headers = vec![("content-type", &*message.content_type)];
    headers.extend(message.system.iter().map(|(name, value)| (&**name, &**value)));
    headers.extend(message.event_headers());

    if headers.len() > MAX_ATTRIBUTES {
        let total = headers.len();
        let own = message.event_headers().count();
        return Err(rejected(format!(
            "the message has {total} attributes, {own} of them from headers; Pub/Sub allows {MAX_ATTRIBUTES}"
        )));
    }

    let mut attributes = BTreeMap::new();
    for (name, value) in headers {
        check_attribute(name, value).map_err(rejected)?;
        attributes.insert(name.to_owned(), value.to_owned());
    }
    Ok(attributes)
}

fn is_reserved(name: &str) -> bool {
    name.to_ascii_lowercase().starts_with(RESERVED_PREFIX) && !TRACE_ATTRIBUTES.contains(&name)
}

fn check_attribute(name: &str, value: &str) -> Result<(), String> {
    if !(1..=MAX_ATTRIBUTE_NAME_BYTES).contains(&name.len()) {
        let length = name.len();
        return Err(format!("a header's name has {length} bytes; Pub/Sub allows 1 to {MAX_ATTRIBUTE_NAME_BYTES}"));
    }

    if value.len() > MAX_ATTRIBUTE_VALUE_BYTES {
        let length = value.len();
        return Err(format!("header `{name}` has {length} bytes; Pub/Sub allows {MAX_ATTRIBUTE_VALUE_BYTES}"));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use outbox_core::{ErrorKind, Payload};
    use outbox_fixtures::publishing::events;

    use super::*;

    fn with_headers(headers: impl IntoIterator<Item = (String, String)>) -> Envelope {
        events(1).remove(0).with_headers(headers.into_iter().collect())
    }

    fn with_header(name: &str, value: &str) -> Envelope {
        with_headers([(name.to_owned(), value.to_owned())])
    }

    fn with_numbered_headers(count: usize) -> Envelope {
        with_headers((0..count).map(|number| (format!("h{number}"), String::new())))
    }

    fn with_key(key: &str) -> Envelope {
        let mut event = events(1).remove(0);
        key.clone_into(&mut event.aggregate_id);
        event
    }

    #[test]
    fn event_at_each_limit_is_accepted() {
        let events = [
            with_numbered_headers(94),
            with_header(&"n".repeat(256), &"ż".repeat(512)),
            with_header("googclient_traceparent", "00"),
            with_key(&"k".repeat(1024)),
        ];
        for event in events {
            encode(&event, &Format::Plain).unwrap();
        }
    }

    #[test]
    fn event_beyond_a_limit_is_rejected_with_the_reason() {
        let cases = [
            (with_numbered_headers(95), "101 attributes, 95 of them from headers"),
            (with_header("", "v"), "name has 0 bytes"),
            (with_header(&"n".repeat(257), "v"), "name has 257 bytes"),
            (with_header("note", &"ż".repeat(513)), "`note` has 1026 bytes"),
            (with_header("baggage", &"a=1,".repeat(257)), "`baggage` has 1028 bytes"),
            (with_key(""), "aggregate ID has 0 bytes"),
            (with_key(&"k".repeat(1025)), "aggregate ID has 1025 bytes"),
        ];
        for (event, reason) in cases {
            let error = encode(&event, &Format::Plain).unwrap_err();

            assert_eq!(error.kind(), ErrorKind::Rejected);
            assert!(error.report().contains(reason), "{error}");
        }
    }

    #[test]
    fn header_with_the_reserved_prefix_is_renamed() {
        let attributes = encode(&with_header("Google-Campaign", "v"), &Format::Plain).unwrap().attributes;

        assert_eq!(attributes["outbox-header-Google-Campaign"], "v");
        assert!(!attributes.contains_key("Google-Campaign"));
    }

    #[test]
    fn structured_cloudevent_has_its_content_type_in_both_spellings() {
        let attributes = |format: &str| encode(&events(1)[0], &format.parse().unwrap()).unwrap().attributes;

        let structured = attributes("cloudevents-structured");
        assert!(structured["Content-Type"].starts_with("application/cloudevents+json"));
        assert_eq!(structured["Content-Type"], structured["content-type"]);
        assert!(!attributes("cloudevents").contains_key("Content-Type"));
    }

    #[test]
    fn message_without_data_has_an_attribute_in_every_format() {
        let event = events(1).remove(0).with_payload(Payload::bytes("", "text/plain"));

        for format in wire::FORMATS {
            let message = encode(&event, &format.parse().unwrap()).unwrap();
            assert!(message.attributes.contains_key("content-type"), "{format}");
        }
    }

    #[test]
    fn largest_message_fits_in_a_request() {
        // JSON needs six bytes for a control character.
        let escaped = |bytes: usize| "\u{1}".repeat(bytes);
        let headers = (0..94).map(|number| (format!("{number:02}{}", escaped(254)), escaped(1024)));
        let event = with_headers(headers).with_payload(Payload::bytes("", "text/plain"));
        let room = MAX_MESSAGE_BYTES - encode(&event, &Format::Plain).unwrap().bytes;

        let message = encode(&event.with_payload(Payload::bytes(vec![0; room], "text/plain")), &Format::Plain);

        assert!(serde_json::to_vec(&message.unwrap()).unwrap().len() < 9_990_000);
    }
}
