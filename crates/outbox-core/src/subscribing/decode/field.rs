//! Fills the `headers` and `event_id` fields of a derived event.

use std::ops::Deref;

use crate::{Envelope, EventId, Headers};

/// A field of a decoded event.
///
/// The derive only requires that its type converts *into* headers or an ID. If it does not convert back, method lookup
/// continues through `Deref` to the methods of [`OneWayField`].
#[derive(Debug)]
pub struct Field<'a, T>(pub &'a mut T);

impl<T: Clone + Into<Headers> + From<Headers>> Field<'_, T> {
    /// Copies the message's headers into the field, unless the payload has already supplied some.
    pub fn fill_headers(self, event: &Envelope) {
        let from_payload: Headers = T::clone(self.0).into();
        if from_payload.is_empty() {
            *self.0 = T::from(event.headers.clone());
        }
    }
}

impl<T: From<EventId>> Field<'_, T> {
    /// Copies the message's event ID into the field.
    pub fn fill_event_id(self, event: &Envelope) {
        *self.0 = T::from(event.event_id);
    }
}

impl<T> Deref for Field<'_, T> {
    type Target = OneWayField;

    fn deref(&self) -> &OneWayField {
        &OneWayField
    }
}

/// A field that keeps its deserialized value.
#[derive(Debug)]
pub struct OneWayField;

impl OneWayField {
    /// Does nothing.
    pub const fn fill_headers(&self, _: &Envelope) {}

    /// Does nothing.
    pub const fn fill_event_id(&self, _: &Envelope) {}
}
