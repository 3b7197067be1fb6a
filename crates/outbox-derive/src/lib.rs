//! The `#[derive(Event)]` macro. Use it through the `derive` feature of `outbox-core`.

mod expand;
mod input;
#[cfg(test)]
mod tests;

/// The payload is the whole value serialized as JSON, so the type must implement `serde::Serialize`.
///
/// | `#[event(…)]` | Position | Meaning |
/// |---|---|---|
/// | `aggregate_type = "…"`, `event_type = "…"` | type or variant | Required. A variant overrides its enum. |
/// | `aggregate_id` | field | Required. Any `Display` type. |
/// | `event_id` | field | An `EventId` or `Uuid` to use instead of a generated ID |
/// | `headers` | field | The event's `Headers`. Add `#[serde(skip)]` to omit them from the payload. |
/// | `transparent` | type or variant | Forwards every method to the only field, an `Event` that may be in a `Box` or `Arc` |
/// | `crate = path` | type | The path to `outbox_core`, if the dependency is renamed |
///
/// Names are never inferred from identifiers, so renaming a Rust type cannot change how its events are routed.
#[proc_macro_derive(Event, attributes(event))]
pub fn derive_event(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand::event(&syn::parse_macro_input!(input)).unwrap_or_else(syn::Error::into_compile_error).into()
}
