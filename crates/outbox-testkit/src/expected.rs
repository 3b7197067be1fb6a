//! Assertions on the events that a service enqueued or a publisher received. A failure lists the actual events.
//!
//! ```
//! use outbox_core::{Envelope, EventId, NewEvent, Payload};
//! use outbox_testkit::expected::Expected;
//! use serde_json::json;
//!
//! # let placed = NewEvent::new("order", "7", "order.placed", Payload::raw_json(r#"{"order": 7, "total_cents": 4200}"#));
//! # let placed = Envelope::new(1, EventId::from_uuid(uuid::Uuid::nil()), placed);
//! // In a real test, the events come from `Outbox::enqueued` or `MemoryPublisher::delivered`.
//! let events: Vec<Envelope> = vec![placed];
//! Expected::event("order.placed").about("order", 7).with_fields(json!({"total_cents": 4200})).is_among(&events);
//! Expected::event("order.cancelled").is_not_among(&events);
//! ```

use std::fmt::{self, Write as _};

use bytes::Bytes;
use outbox_core::{Envelope, Headers};
use serde_json::Value;

use crate::memory::Delivered;

/// The maximum number of events listed in a failure message.
const MAX_SHOWN: usize = 50;

/// The maximum number of payload characters in a failure message.
const MAX_PAYLOAD: usize = 300;

/// A representation of an event, such as an enqueued or a delivered one, that [`Expected`] can match.
pub trait Observed {
    /// Returns the fields to match.
    fn observed(&self) -> Observation<'_>;
}

/// The fields of an observed event.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Observation<'a> {
    /// The aggregate type.
    pub aggregate_type: &'a str,
    /// The aggregate ID.
    pub aggregate_id: &'a str,
    /// The event type.
    pub event_type: &'a str,
    /// The payload.
    pub body: &'a Bytes,
    /// The headers set by the producer.
    pub headers: &'a Headers,
}

impl Observed for Envelope {
    fn observed(&self) -> Observation<'_> {
        let Self { aggregate_type, aggregate_id, event_type, payload, headers, .. } = self;
        Observation { aggregate_type, aggregate_id, event_type, body: payload.data(), headers }
    }
}

impl Observed for Delivered {
    fn observed(&self) -> Observation<'_> {
        let Self { aggregate_type, aggregate_id, event_type, body, headers, .. } = self;
        Observation { aggregate_type, aggregate_id, event_type, body, headers }
    }
}

/// Formats the event for a failure message. The payload is included because it is test data.
impl fmt::Display for Observation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { aggregate_type, aggregate_id, event_type, body, headers } = self;
        write!(f, "{event_type} about {aggregate_type} {aggregate_id}: ")?;
        match std::str::from_utf8(body) {
            Ok(text) => {
                let end = text.char_indices().nth(MAX_PAYLOAD).map_or(text.len(), |(at, _)| at);
                write!(f, "{}{}", &text[..end], if end < text.len() { "..." } else { "" })?;
            }
            Err(_) => write!(f, "{} bytes", body.len())?,
        }
        if headers.is_empty() { Ok(()) } else { write!(f, " with {headers:?}") }
    }
}

#[derive(Debug, Clone)]
enum Body {
    Json(Value),
    Fields(Value),
    Bytes(Bytes),
}

/// An expected event. Unspecified fields match any value.
#[derive(Debug, Clone)]
#[must_use = "nothing is asserted until `is_among` or `is_not_among` is called"]
pub struct Expected {
    event_type: String,
    aggregate: Option<(String, String)>,
    body: Option<Body>,
    headers: Headers,
}

impl Expected {
    /// Expects an event of this type.
    pub fn event(event_type: impl Into<String>) -> Self {
        Self { event_type: event_type.into(), aggregate: None, body: None, headers: Headers::new() }
    }

    /// Requires this aggregate.
    pub fn about(mut self, aggregate_type: impl Into<String>, aggregate_id: impl ToString) -> Self {
        self.aggregate = Some((aggregate_type.into(), aggregate_id.to_string()));
        self
    }

    /// Requires this JSON payload, ignoring whitespace and key order.
    pub fn with_json(mut self, payload: impl Into<Value>) -> Self {
        self.body = Some(Body::Json(payload.into()));
        self
    }

    /// Requires a JSON payload with at least these fields, recursively. Arrays must be equal.
    pub fn with_fields(mut self, fields: impl Into<Value>) -> Self {
        self.body = Some(Body::Fields(fields.into()));
        self
    }

    /// Requires exactly these payload bytes.
    pub fn with_bytes(mut self, payload: impl Into<Bytes>) -> Self {
        self.body = Some(Body::Bytes(payload.into()));
        self
    }

    /// Requires this header value.
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Returns the first matching event.
    ///
    /// # Panics
    /// If no event matches. The message lists the events and how each differs.
    #[track_caller]
    pub fn is_among<'e, E: Observed>(&self, events: &'e [E]) -> &'e E {
        // A panic in a closure would name this line instead of the caller's.
        let Some(found) = events.iter().find(|event| self.differs(&event.observed()).is_none()) else {
            panic!("{}", self.missing(events));
        };
        found
    }

    /// Asserts that no event matches.
    ///
    /// # Panics
    /// If an event matches. The message shows it.
    #[track_caller]
    pub fn is_not_among<E: Observed>(&self, events: &[E]) {
        if let Some(event) = events.iter().find(|event| self.differs(&event.observed()).is_none()) {
            panic!("expected no {self}, but found: {}", event.observed());
        }
    }

    fn missing<E: Observed>(&self, events: &[E]) -> String {
        let mut text = format!("expected {self}; ");
        // Writing to a `String` cannot fail.
        let _ = match events.len() {
            0 => write!(text, "found no events"),
            1 => write!(text, "found 1 event:"),
            count => write!(text, "found {count} events:"),
        };
        for event in events.iter().take(MAX_SHOWN) {
            let observed = event.observed();
            let difference = self.differs(&observed).unwrap_or_default();
            let _ = write!(text, "\n  {observed} ({difference})");
        }
        text
    }

    /// Describes the first mismatch, or returns `None` if the event matches.
    fn differs(&self, event: &Observation<'_>) -> Option<String> {
        if event.event_type != self.event_type {
            return Some("event type differs".to_owned());
        }
        if self
            .aggregate
            .as_ref()
            .is_some_and(|(kind, id)| (&**kind, &**id) != (event.aggregate_type, event.aggregate_id))
        {
            return Some("aggregate differs".to_owned());
        }
        let other = self.headers.iter().find(|(name, value)| event.headers.get(*name) != Some(*value));
        if let Some((name, _)) = other {
            return Some(format!("header {name} differs or is missing"));
        }
        let json = || serde_json::from_slice::<Value>(event.body).map_err(|_| "the payload is not JSON".to_owned());
        match &self.body {
            None => None,
            Some(Body::Bytes(bytes)) => (event.body != bytes).then(|| "payload differs".to_owned()),
            Some(Body::Json(expected)) => match json() {
                Ok(found) => (found != *expected).then(|| "payload differs".to_owned()),
                Err(problem) => Some(problem),
            },
            Some(Body::Fields(expected)) => match json() {
                Ok(found) => first_mismatch(expected, &found, "").map(|path| format!("{path} differs or is missing")),
                Err(problem) => Some(problem),
            },
        }
    }
}

/// Returns the dotted path of the first expected field that differs or is missing.
fn first_mismatch(expected: &Value, found: &Value, path: &str) -> Option<String> {
    match (expected, found) {
        (Value::Object(expected), Value::Object(found)) => expected.iter().find_map(|(name, value)| {
            let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
            match found.get(name) {
                Some(found) => first_mismatch(value, found, &path),
                None => Some(path),
            }
        }),
        _ if expected == found => None,
        _ => Some(if path.is_empty() { "payload".to_owned() } else { path.to_owned() }),
    }
}

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.event_type)?;
        if let Some((aggregate_type, aggregate_id)) = &self.aggregate {
            write!(f, " about {aggregate_type} {aggregate_id}")?;
        }
        match &self.body {
            None => {}
            Some(Body::Json(json)) => write!(f, " equal to {json}")?,
            Some(Body::Fields(fields)) => write!(f, " containing {fields}")?,
            Some(Body::Bytes(bytes)) => write!(f, " with the given {} bytes", bytes.len())?,
        }
        if self.headers.is_empty() { Ok(()) } else { write!(f, " with {:?}", self.headers) }
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use outbox_core::{EventId, NewEvent, Payload};
    use serde_json::json;
    use uuid::Uuid;

    use super::*;

    fn event(event_type: &str, order: i64, payload: Payload) -> Envelope {
        Envelope::new(
            order,
            EventId::from_uuid(Uuid::nil()),
            NewEvent::new("order", order.to_string(), event_type, payload),
        )
        .with_headers([("tenant".to_owned(), "blue".to_owned())].into())
    }

    #[test]
    fn expected_event_is_compared_only_on_the_fields_that_it_specifies() {
        let json = r#"{"total": 1.5, "lines": [1, 2], "to": {"city": "Łódź", "zip": "90"}}"#;
        let placed = event("placed", 7, Payload::raw_json(json));
        let check = |expected: Expected, difference: Option<&str>| {
            assert_eq!(expected.differs(&placed.observed()).as_deref(), difference, "{expected}");
        };
        let placed = || Expected::event("placed");
        check(placed(), None);
        check(Expected::event("place"), Some("event type differs"));
        check(placed().about("order", 7), None);
        check(placed().about("order", "8"), Some("aggregate differs"));
        check(placed().about("cart", 7), Some("aggregate differs"));
        check(placed().with_header("tenant", "blue"), None);
        check(placed().with_header("tenant", "red"), Some("header tenant differs or is missing"));
        check(placed().with_json(json!({"to": {"zip": "90", "city": "Łódź"}, "lines": [1, 2], "total": 1.5})), None);
        check(placed().with_json(json!({"total": 1.5})), Some("payload differs"));
        check(placed().with_fields(json!({"total": 1.5, "to": {"zip": "90"}})), None);
        check(placed().with_fields(json!({"to": {"zip": "91"}})), Some("to.zip differs or is missing"));
        check(placed().with_fields(json!({"lines": [1]})), Some("lines differs or is missing"));
        check(placed().with_fields(json!({"paid": true})), Some("paid differs or is missing"));
        check(placed().with_fields(json!([])), Some("payload differs or is missing"));
        check(placed().with_bytes(json), None);
        check(placed().with_bytes("{}"), Some("payload differs"));
    }

    #[test]
    fn failure_message_lists_actual_events() {
        let events = [
            event("order.placed", 7, Payload::raw_json(r#"{"total":1}"#)),
            event("order.scanned", 8, Payload::bytes(vec![0xff], "image/png")),
        ];
        let failure_message = |events: Vec<Envelope>| {
            let expected = Expected::event("order.placed").about("order", 7).with_fields(json!({"total": 2}));
            let failed = catch_unwind(AssertUnwindSafe(|| expected.is_among(&events).id)).unwrap_err();
            *failed.downcast::<String>().unwrap()
        };
        assert_eq!(
            failure_message(events.to_vec()),
            r#"expected order.placed about order 7 containing {"total":2}; found 2 events:
  order.placed about order 7: {"total":1} with {"tenant": "blue"} (total differs or is missing)
  order.scanned about order 8: 1 bytes with {"tenant": "blue"} (event type differs)"#
        );
        assert!(failure_message(Vec::new()).ends_with("; found no events"));
        let expected = Expected::event("order.placed");
        let failure = catch_unwind(AssertUnwindSafe(|| expected.is_not_among(&events))).unwrap_err();
        assert!(failure.downcast::<String>().unwrap().contains("but found: order.placed about order 7"));
    }

    #[test]
    fn failure_names_the_line_of_the_test() {
        let (lines, received) = std::sync::mpsc::channel();
        let (own_thread, previous) = (std::thread::current().id(), std::panic::take_hook());
        std::panic::set_hook(Box::new(move |panic| {
            if std::thread::current().id() == own_thread {
                lines.send(panic.location().unwrap().line()).unwrap();
            }
        }));

        let (result, line) = (catch_unwind(|| Expected::event("a").is_among::<Envelope>(&[]).id), line!());
        std::panic::set_hook(previous);

        assert!(result.is_err());
        assert_eq!(received.try_recv(), Ok(line));
    }
}
