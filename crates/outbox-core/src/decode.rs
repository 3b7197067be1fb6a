//! Typed events on the consuming side.

use std::sync::Arc;

use serde::de::DeserializeOwned;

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
#[diagnostic::on_unimplemented(note = "add `#[derive(serde::Deserialize, outbox_core::Event)]` to `{Self}`")]
pub trait Decode: Sized {
    /// Returns the kinds of events that this type represents: one for a struct, and one per variant for an enum.
    fn type_names() -> Vec<TypeNames>;

    /// Decodes the payload of an event of one of those kinds.
    ///
    /// # Errors
    /// Returns [`Unreadable`] if the payload does not match. The error must not quote the payload.
    fn decode(names: TypeNames, payload: &[u8]) -> Result<Self, Unreadable>;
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
        }
    )*};
}

decode_into!(Box, Arc);

/// Decodes JSON, and checks that the result is of the expected kind. An untagged enum could yield another variant.
#[doc(hidden)]
pub fn decode_json<E: DeserializeOwned>(
    names: TypeNames,
    payload: &[u8],
    names_of: impl FnOnce(&E) -> Option<TypeNames>,
) -> Result<E, Unreadable> {
    // An event without data, such as a CloudEvent, fits a type whose fields all have defaults.
    let parsed = match payload {
        [] => {
            serde_json::from_str("null").or_else(|_| serde_json::from_str("[]")).or_else(|_| serde_json::from_str("{}"))
        }
        json => serde_json::from_slice(json),
    };
    let event: E = parsed.map_err(|error| {
        let problem = without_values(&error);
        Unreadable::new("the payload", format!("does not match `{}`: {problem}", std::any::type_name::<E>()))
    })?;
    let found = match names_of(&event) {
        Some(found) if found == names => return Ok(event),
        Some((_, event_type)) => format!("`{event_type}`"),
        None => "another variant".to_owned(),
    };
    Err(Unreadable::new("the payload", format!("decodes as {found}, not as `{}`", names.1)))
}

/// Describes an error without the parts of its message that can quote the payload.
fn without_values(error: &serde_json::Error) -> String {
    let message = error.to_string();
    if !error.is_data() {
        return format!("invalid JSON: {message}");
    }
    let is_mismatch = ["invalid type: ", "invalid value: "].iter().any(|start| message.starts_with(start));
    match message.rsplit_once(", expected ") {
        Some((_, expected)) if is_mismatch => format!("expected {expected}"),
        _ if message.starts_with("missing field") => message,
        _ => format!("invalid value at line {} column {}", error.line(), error.column()),
    }
}

#[cfg(test)]
mod tests {
    use super::without_values;

    #[test]
    fn errors_name_the_cause_without_quoting_the_payload() {
        let problem = |json| without_values(&serde_json::from_str::<i64>(json).unwrap_err());
        assert_eq!(problem(r#""a, expected secret""#), "expected i64 at line 1 column 20");
        assert_eq!(problem("secret"), "invalid JSON: expected value at line 1 column 1");
    }
}
