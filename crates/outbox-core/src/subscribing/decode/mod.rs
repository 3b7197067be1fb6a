//! Typed events on the consuming side.

pub(crate) mod field;
pub(crate) mod json;

use std::sync::Arc;

use crate::Envelope;
use crate::wire::Unreadable;

/// An aggregate type and an event type, which together identify a kind of event.
pub type TypeNames = (&'static str, &'static str);

/// A type that a consumer can decode from a message.
///
/// `#[derive(Event)]` implements it for every type that also implements `Deserialize`, and for enums of such types.
/// Implement it directly for other encodings:
///
/// ```
/// use outbox_core::{Decode, TypeNames, wire::Unreadable};
///
/// struct Note(String);
///
/// impl Decode for Note {
///     fn type_names() -> Vec<TypeNames> {
///         vec![("order", "order.noted")]
///     }
///
///     fn decode(_: TypeNames, payload: &[u8]) -> Result<Self, Unreadable> {
///         String::from_utf8(payload.to_vec()).map(Self).map_err(|_| Unreadable::new("the payload", "is not UTF-8"))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event type that can be received",
    note = "a handler takes the event first, by value: `async fn(event: E, cx: &mut Context) -> Result<(), Error>`",
    note = "if the handler takes a slice, `&[E]`, register it with `handle_batch`",
    note = "the event type `E` needs `#[derive(serde::Deserialize, outbox_core::Event)]`"
)]
pub trait Decode: Sized {
    /// Returns the kinds of events that this type represents: one for a struct, and one per variant for an enum.
    fn type_names() -> Vec<TypeNames>;

    /// Decodes the payload of an event of one of those kinds.
    ///
    /// # Errors
    /// Returns [`Unreadable`] if the payload does not match. The error must not quote the payload.
    fn decode(names: TypeNames, payload: &[u8]) -> Result<Self, Unreadable>;

    /// Like [`decode`](Self::decode), with access to the event's ID and headers. Consumers call this method.
    ///
    /// # Errors
    /// As for `decode`.
    fn decode_event(names: TypeNames, event: &Envelope) -> Result<Self, Unreadable> {
        Self::decode(names, event.payload.data())
    }
}

macro_rules! decode_into {
    ($($pointer:ident),*) => {$(
        impl<T: Decode> Decode for $pointer<T> {
            fn type_names() -> Vec<TypeNames> {
                T::type_names()
            }

            fn decode(names: TypeNames, payload: &[u8]) -> Result<Self, Unreadable> {
                T::decode(names, payload).map(Self::new)
            }

            fn decode_event(names: TypeNames, event: &Envelope) -> Result<Self, Unreadable> {
                T::decode_event(names, event).map(Self::new)
            }
        }
    )*};
}

decode_into!(Box, Arc);
