//! Encodes a batch: a request whose body is a JSON array with one element for each event.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::header::HeaderValue;
use outbox_core::unstable::write_batch_element;
use outbox_core::wire::{Format, Message};
use outbox_core::{Envelope, PublishError};
use sha2::{Digest as _, Sha256};

use super::{ATTRIBUTE_PREFIX, EncodeSettings, Outgoing, WEBHOOK_ID, check_body_size, request_for};

/// <https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/formats/json-format.md#4-json-batch-format>
const CLOUDEVENTS_BATCH: &str = "application/cloudevents-batch+json";

/// The headers that a CloudEvent also has as attributes.
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];

/// The number of bytes of the hash in a batch's ID. The ID is then no longer than the event ID that it replaces.
const ID_HASH_BYTES: usize = 21;

/// One event of a batch.
pub(crate) struct Element<'a> {
    pub(crate) event: &'a Envelope,
    /// The URL and headers that the event needs, with its JSON as the body.
    request: Outgoing,
}

impl Element<'_> {
    /// The bytes that the element adds to an array, with the comma or bracket after it.
    pub(crate) fn bytes(&self) -> usize {
        self.request.body.len() + 1
    }

    /// Whether both need the same URL and headers.
    pub(crate) fn can_share_request(&self, other: &Self) -> bool {
        self.has_url_of(other) && self.request.headers == other.request.headers
    }

    pub(crate) fn has_url_of(&self, other: &Self) -> bool {
        self.request.uri == other.request.uri
    }
}

/// Encodes one event for a batch.
///
/// # Errors
/// Returns `Rejected` if the event could not be sent even in a batch of its own.
pub(crate) fn encode_element<'a>(event: &'a Envelope, settings: &EncodeSettings) -> Result<Element<'a>, PublishError> {
    let message = if let Format::CloudEvents(_) = settings.format {
        // A CloudEvent has no place for the event's other headers, so they stay headers of the request.
        let mut message = settings.format.render(event, ATTRIBUTE_PREFIX);
        message.content_type = Cow::Borrowed(CLOUDEVENTS_BATCH);
        message.own.retain(|(name, _)| !TRACE_HEADERS.iter().any(|trace| name.eq_ignore_ascii_case(trace)));
        message
    } else {
        let mut object = Vec::new();
        write_batch_element(event, &mut object)?;
        Message::new(object, "application/json")
    };
    check_body_size(message.body.len() + "[]".len(), settings)?;

    let mut request = request_for(event, message, settings)?;
    request.headers.remove(WEBHOOK_ID);
    Ok(Element { event, request })
}

/// Joins elements that [can share a request](Element::can_share_request). There must be at least one.
pub(crate) fn encode_array(elements: &[&Element<'_>]) -> Outgoing {
    let mut body = Vec::with_capacity(1 + elements.iter().map(|element| element.bytes()).sum::<usize>());
    let mut event_ids = Sha256::new();
    for element in elements {
        body.push(if body.is_empty() { b'[' } else { b',' });
        body.extend_from_slice(&element.request.body);
        event_ids.update(element.event.event_id.as_uuid().as_bytes());
    }
    body.push(b']');

    let id = format!("batch_{}", URL_SAFE_NO_PAD.encode(&event_ids.finalize()[..ID_HASH_BYTES]));
    let first = &elements[0].request;
    let mut headers = first.headers.clone();
    // The ID has only letters, digits, `-` and `_`.
    headers.insert(WEBHOOK_ID, HeaderValue::from_str(&id).expect("base64 is valid in a header"));

    Outgoing { uri: first.uri.clone(), id, headers, body: body.into() }
}
