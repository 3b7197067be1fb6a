//! Events as application code writes them.

use std::borrow::Cow;
use std::sync::Arc;

use crate::{EventId, Headers, Payload, PayloadError};

/// The longest aggregate type, aggregate id or event type, in UTF-8 bytes.
///
/// AMQP carries routing keys and `type` as short strings of at most 255 bytes, the smallest such limit of the
/// supported brokers; the table's CHECK constraints enforce the same number.
pub const MAX_NAME_BYTES: usize = 255;

/// A business type that can be written to the outbox.
///
/// Use `#[derive(Event)]` (feature `derive`) for JSON payloads and fixed names. Otherwise, implement it directly:
///
/// ```
/// use std::borrow::Cow;
/// use outbox_core::{Event, Payload, PayloadError};
///
/// #[derive(serde::Serialize)]
/// struct OrderPlaced { order: i64, total_cents: i64 }
///
/// impl Event for OrderPlaced {
///     fn aggregate_type(&self) -> Cow<'_, str> { "order".into() }
///     fn aggregate_id(&self) -> Cow<'_, str> { self.order.to_string().into() }
///     fn event_type(&self) -> Cow<'_, str> { "order.placed".into() }
///     fn payload(&self) -> Result<Payload, PayloadError> { Payload::json(self) }
/// }
/// ```
#[diagnostic::on_unimplemented(note = "an event that is sent needs `#[derive(serde::Serialize, outbox_core::Event)]`")]
pub trait Event {
    /// The entity type, for example `order`. Must be non-empty and at most [`MAX_NAME_BYTES`].
    fn aggregate_type(&self) -> Cow<'_, str>;

    /// The entity ID. Events with the same aggregate type and ID are delivered in order.
    fn aggregate_id(&self) -> Cow<'_, str>;

    /// The event type, for example `order.placed`.
    fn event_type(&self) -> Cow<'_, str>;

    /// The body of the message.
    ///
    /// # Errors
    /// Fails if the payload cannot be serialized. The event is then not written.
    fn payload(&self) -> Result<Payload, PayloadError>;

    /// Message headers, for example `traceparent`. None by default.
    fn headers(&self) -> Headers {
        Headers::new()
    }

    /// An explicit event ID. By default, enqueueing generates a version 7 UUID.
    fn event_id(&self) -> Option<EventId> {
        None
    }
}

/// A general-purpose [`Event`], for code without a dedicated event type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewEvent {
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) event_type: String,
    pub(crate) payload: Payload,
    pub(crate) headers: Headers,
    pub(crate) event_id: Option<EventId>,
}

impl NewEvent {
    /// Creates an event with no headers. Its ID is generated when it is enqueued.
    pub fn new(
        aggregate_type: impl Into<String>,
        aggregate_id: impl Into<String>,
        event_type: impl Into<String>,
        payload: Payload,
    ) -> Self {
        Self {
            aggregate_type: aggregate_type.into(),
            aggregate_id: aggregate_id.into(),
            event_type: event_type.into(),
            payload,
            headers: Headers::new(),
            event_id: None,
        }
    }

    /// Copies the fields of any [`Event`].
    ///
    /// # Errors
    /// Fails if the payload cannot be serialized.
    pub fn copy_of<E: Event + ?Sized>(event: &E) -> Result<Self, PayloadError> {
        Ok(Self {
            aggregate_type: event.aggregate_type().into_owned(),
            aggregate_id: event.aggregate_id().into_owned(),
            event_type: event.event_type().into_owned(),
            payload: event.payload()?,
            headers: event.headers(),
            event_id: event.event_id(),
        })
    }

    /// Adds a header; an existing header with the same name is replaced.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Sets an explicit event ID.
    #[must_use]
    pub const fn with_event_id(mut self, id: EventId) -> Self {
        self.event_id = Some(id);
        self
    }
}

impl Event for NewEvent {
    fn aggregate_type(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.aggregate_type)
    }

    fn aggregate_id(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.aggregate_id)
    }

    fn event_type(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.event_type)
    }

    fn payload(&self) -> Result<Payload, PayloadError> {
        Ok(self.payload.clone())
    }

    fn headers(&self) -> Headers {
        self.headers.clone()
    }

    fn event_id(&self) -> Option<EventId> {
        self.event_id
    }
}

/// An [`Event`] that is owned, borrowed, or inside a `Box` or `Arc`. The compiler infers `Via`.
// This is a separate trait because implementing `Event` itself for `&E` and `Box<E>` would conflict with applications'
// own implementations.
#[diagnostic::on_unimplemented(note = "an event that is sent needs `#[derive(serde::Serialize, outbox_core::Event)]`")]
pub trait AsEvent<Via> {
    /// The type that implements `Event`, without any reference, `Box` or `Arc` around it.
    type Event: Event + ?Sized;

    /// Borrows the event.
    fn as_event(&self) -> &Self::Event;
}

impl<E: Event + ?Sized> AsEvent<()> for E {
    type Event = E;

    fn as_event(&self) -> &E {
        self
    }
}

// The compiler would reject `AsEvent<()> for &E` as overlapping with the implementation above. Each pointer therefore
// wraps `Via` in one more tuple: it is `()` for `E`, `((),)` for `&E`, and `(((),),)` for `&Box<E>`.
macro_rules! as_event_through {
    ($($pointer:ty),*) => {$(
        impl<Via, E: AsEvent<Via> + ?Sized> AsEvent<(Via,)> for $pointer {
            type Event = E::Event;

            fn as_event(&self) -> &E::Event {
                E::as_event(self)
            }
        }
    )*};
}

as_event_through!(&E, Box<E>, Arc<E>);
