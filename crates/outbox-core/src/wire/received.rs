//! Events as consumers receive them.

use std::fmt;
use std::time::SystemTime;

use bytes::Bytes;
use serde::Deserialize;

use super::Unreadable;
use crate::events::headers::find_header;
use crate::{EventId, Headers, NewEvent};

/// An event decoded by a consumer.
///
/// Has the data of an [`Envelope`](crate::Envelope) except the row ID, which is not sent.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Received {
    /// The event ID, identical in every delivery.
    pub event_id: EventId,
    /// The event type.
    pub event_type: String,
    /// The aggregate type.
    pub aggregate_type: String,
    /// The aggregate ID.
    pub aggregate_id: String,
    /// Start time of the inserting transaction. Do not use it for ordering. CloudEvents omits it outside years 0 to
    /// 9999.
    pub created_at: Option<SystemTime>,
    /// The event's own headers, including `traceparent`, and any added in transit.
    pub headers: Headers,
    /// The media type of the payload, or empty if the message has none.
    pub content_type: String,
    /// The body, byte for byte as it was written.
    pub payload: Bytes,
}

impl Received {
    /// Creates an event without a creation time, for a message in another producer's format.
    #[must_use]
    pub fn new(event_id: EventId, event: NewEvent) -> Self {
        Self {
            event_id,
            event_type: event.event_type,
            aggregate_type: event.aggregate_type,
            aggregate_id: event.aggregate_id,
            created_at: None,
            headers: event.headers,
            content_type: event.payload.content_type().to_owned(),
            payload: event.payload.data().clone(),
        }
    }

    /// Looks up a header case-insensitively, because HTTP lowercases names. Prefers an exact match.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.headers, name).map(|(_, value)| value.as_str())
    }

    /// Deserializes the payload as JSON.
    ///
    /// # Errors
    /// Returns [`Unreadable`] if the payload does not match `T`. Its source gives the position.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, Unreadable> {
        serde_json::from_slice(&self.payload)
            .map_err(|error| Unreadable::new("the payload", "is not the expected JSON").with_source(error))
    }
}

/// Shows the length of the payload, never its content.
impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Received")
            .field("event_id", &self.event_id)
            .field("event_type", &self.event_type)
            .field("aggregate_type", &self.aggregate_type)
            .field("aggregate_id", &self.aggregate_id)
            .field("created_at", &self.created_at)
            .field("headers", &self.headers)
            .field("content_type", &self.content_type)
            .field("payload", &format_args!("{} bytes", self.payload.len()))
            .finish()
    }
}
