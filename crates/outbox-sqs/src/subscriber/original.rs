//! Keeps a message as it arrived, and unpacks such a message later.
//!
//! The subscriber passes on the raw message if it is not an event, or if the consumer reads it with a mapping.
//! [`headers_and_body`] and [`Original`] copy the raw message. The consumer calls [`unpack`] on that copy before it
//! reads it.
//!
//! A message in an SNS envelope has no attributes of its own, which is how an envelope is recognized.

use aws_sdk_sqs::types::{Message, MessageSystemAttributeName};
use bytes::Bytes;
use outbox_core::unstable::add_headers;
use outbox_core::wire::Unreadable;
use outbox_core::{Headers, Origin, Undecodable};

use crate::notification::Notification;
use crate::receive::{binary_attributes, envelope, string_attributes};

/// A received message, and the SNS envelope in its body if it has one.
pub(super) struct Original<'a> {
    message: &'a Message,
    envelope: Option<Notification>,
}

impl<'a> Original<'a> {
    pub(super) fn new(message: &'a Message) -> Self {
        // SNS moves all attributes into the envelope, so a message that has any is not an envelope.
        let has_attributes = message.message_attributes().is_some_and(|attributes| !attributes.is_empty());
        let envelope = if has_attributes { None } else { message.body().and_then(Notification::parse) };
        Self { message, envelope }
    }

    /// Adds the binary attributes to `kept`: as headers if they are UTF-8, and otherwise as binary headers.
    pub(super) fn copy_binary_attributes(&self, kept: &mut Undecodable) {
        let attributes = match &self.envelope {
            Some(envelope) => envelope.binary_attributes(),
            None => binary_attributes(self.message),
        };

        for (name, value) in attributes {
            match String::from_utf8(value) {
                // `unpack` opens an envelope only if the copy has no headers, so none may be added here. It reads these
                // attributes from the envelope itself.
                Ok(_) if self.envelope.is_some() => {}
                Ok(text) => {
                    kept.headers.insert(name, text);
                }
                Err(error) => {
                    kept.binary_headers.insert(name, error.into_bytes().into());
                }
            }
        }
    }

    /// Identifies the message by the ID of its SNS notification, or else by its SQS message ID.
    pub(super) fn origin(&self, queue_name: &str) -> Origin {
        let sns_id = self.envelope.as_ref().and_then(|envelope| envelope.message_id.as_deref());
        let id = sns_id.or(self.message.message_id()).unwrap_or_default();
        let group = self.message.attributes().and_then(|all| all.get(&MessageSystemAttributeName::MessageGroupId));

        Origin::new(queue_name, id).with_key(group.cloned().map(Bytes::from))
    }
}

/// Copies the string attributes and the body without decoding them.
pub(super) fn headers_and_body(message: &Message) -> Undecodable {
    let headers = string_attributes(message).map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let body = Bytes::copy_from_slice(message.body().unwrap_or_default().as_bytes());
    Undecodable::new("", headers, body)
}

/// Removes the SNS envelope and the publisher's encoding of the attributes and body.
pub(super) fn unpack(headers: Headers, body: Bytes) -> Result<(Headers, Bytes), Unreadable> {
    let Ok(text) = str::from_utf8(&body) else { return Ok((headers, body)) };

    let attributes = headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let Some(envelope) = envelope(&attributes, text) else {
        let (unpacked, payload) = outbox_aws::decode::unpack(&attributes, text)?;
        return Ok((unpacked, payload.into()));
    };

    let (mut unpacked, payload) = outbox_aws::decode::unpack(&envelope.attributes(), &envelope.message)?;
    add_envelope_headers(&mut unpacked, envelope);
    Ok((unpacked, payload.into()))
}

/// Adds the envelope's binary attributes that are UTF-8, and its own fields. An existing header keeps its name.
fn add_envelope_headers(headers: &mut Headers, envelope: Notification) {
    for (name, value) in envelope.binary_attributes() {
        if let Ok(text) = String::from_utf8(value) {
            headers.entry(name).or_insert(text);
        }
    }

    add_headers(headers, envelope.fields());
}
