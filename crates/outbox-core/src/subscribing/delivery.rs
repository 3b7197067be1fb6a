//! The messages that a subscriber returns: decoded events, and those that it could not decode.
//!
//! A consumer with a mapping takes an event's fields from the message as it arrived, and so asks its subscriber to keep
//! the originals. Every message then becomes an [`Undecodable`], which also carries the event if it could be decoded.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::Headers;
use crate::events::headers::add_headers;
use crate::wire::{Received, Unreadable, text_or_hex};

/// One message from a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delivery {
    /// A decoded event.
    Event(Received),
    /// A message that is not an event in the expected format.
    Undecodable(Undecodable),
}

impl Delivery {
    /// Wraps the result of decoding a message. `original` is called only if decoding has failed, or if the subscriber
    /// must [keep originals](crate::Subscriber::keep_originals).
    pub fn keeping(
        keeps_original: bool,
        decoded: Result<Received, Unreadable>,
        original: impl FnOnce() -> Undecodable,
    ) -> Self {
        match decoded {
            Ok(event) if keeps_original => {
                Self::Undecodable(Undecodable { event: Some(Box::new(event)), ..original() })
            }
            Ok(event) => Self::Event(event),
            Err(error) => Self::Undecodable(Undecodable { reason: error.to_string(), ..original() }),
        }
    }

    /// Records where an undecodable message came from. `origin` is not called for a decoded event.
    #[must_use]
    pub fn with_origin(mut self, origin: impl FnOnce() -> Origin) -> Self {
        if let Self::Undecodable(message) = &mut self {
            message.origin = origin();
        }
        self
    }
}

/// A message that could not be decoded, as it arrived.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Undecodable {
    /// The part that is invalid, and why.
    pub reason: String,
    /// The headers that can be represented as text.
    pub headers: Headers,
    /// The headers whose values are not UTF-8.
    pub binary_headers: BTreeMap<String, Bytes>,
    /// The values that the other two have no place for, as names and text in the message's order: the earlier values of
    /// a repeated name, and structured values as JSON. The event gets them as headers, but no ID is derived from them.
    pub extra_headers: Vec<(String, String)>,
    /// The body. A null body is empty, and is marked by [`NULL_BODY_HEADER`](crate::wire::NULL_BODY_HEADER).
    pub body: Bytes,
    /// Where the broker held the message.
    pub origin: Origin,
    /// The decoded event, if the subscriber only [keeps the original](crate::Subscriber::keep_originals).
    pub event: Option<Box<Received>>,
}

impl Undecodable {
    /// Creates a message of unknown origin.
    pub fn new(reason: impl Into<String>, headers: Headers, body: Bytes) -> Self {
        Self {
            reason: reason.into(),
            headers,
            binary_headers: BTreeMap::new(),
            extra_headers: Vec::new(),
            body,
            origin: Origin::default(),
            event: None,
        }
    }

    /// Creates a message without a reason or origin, from headers that may be binary or repeat a name.
    pub fn from_raw<N: Into<String>, V: AsRef<[u8]>>(headers: impl IntoIterator<Item = (N, V)>, body: Bytes) -> Self {
        let mut message = Self::new("", Headers::new(), body);
        for (name, value) in headers {
            let name: String = name.into();
            let replaced = match str::from_utf8(value.as_ref()) {
                Ok(text) => message.headers.insert(name.clone(), text.to_owned()),
                Err(_) => {
                    let replaced = message.binary_headers.insert(name.clone(), Bytes::copy_from_slice(value.as_ref()));
                    replaced.map(|bytes| text_or_hex(&bytes).into_owned())
                }
            };

            if let Some(earlier) = replaced {
                message.extra_headers.push((name, earlier));
            }
        }
        message
    }

    /// Returns every header as text. Binary values are in hexadecimal, and the earlier values of a repeated name are
    /// `name-1`, `name-2` and so on.
    #[must_use]
    pub fn all_headers(&self) -> Headers {
        let binary = self.binary_headers.iter().map(|(name, value)| (name.clone(), text_or_hex(value).into_owned()));

        let mut headers = self.headers.clone();
        add_headers(&mut headers, binary.chain(self.extra_headers.iter().cloned()));
        headers
    }
}

/// Shows the length of the body, never its content.
impl fmt::Debug for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Undecodable")
            .field("reason", &self.reason)
            .field("bytes", &self.body.len())
            .finish_non_exhaustive()
    }
}

/// What the broker knows about a message, apart from its headers and body.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Origin {
    /// The Kafka topic, NATS subject, RabbitMQ routing key, Redis stream or SQS queue name.
    pub topic: Option<String>,
    /// The Kafka key or SQS message group.
    pub key: Option<Bytes>,
    /// Distinguishes messages with equal content, such as a partition and offset. A redelivery has the same position
    /// if the broker identifies its messages.
    pub position: Option<String>,
    /// The [subscription](crate::Subscriber::subscription) that delivered the message. The consumer sets it.
    pub subscription: Option<String>,
}

impl Origin {
    /// Creates an origin without a key.
    pub fn new(topic: impl Into<String>, position: impl Into<String>) -> Self {
        Self { topic: Some(topic.into()), key: None, position: Some(position.into()), subscription: None }
    }

    /// Sets [`key`](Self::key).
    #[must_use]
    pub fn with_key(mut self, key: Option<Bytes>) -> Self {
        self.key = key;
        self
    }

    /// Identifies the broker, so that equal positions in different brokers can be told apart.
    ///
    /// Returns the part of the subscription after its last ` at `, or else all of it. Adding a topic or renaming a
    /// group does not change it.
    #[must_use]
    pub fn server(&self) -> Option<&str> {
        self.subscription.as_deref()?.rsplit(" at ").next()
    }
}
