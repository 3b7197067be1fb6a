//! Decodes the JSON payload of a type with `#[derive(Event)]`, and explains a mismatch without quoting values.
//!
//! The code that `#[derive(Event)]` generates calls [`decode_json`]. For an enum, serde expects a tag that names the
//! variant, as in `{"Placed": {"total": 5}}`. Other producers send only `{"total": 5}`, so a payload without a tag is
//! decoded as the variant that the event's type selects.
//!
//! Errors are logged, and payloads do not belong in logs. An error therefore names a field, but never its value.

use std::collections::BTreeMap;

use serde::de::value::{MapAccessDeserializer, MapDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IgnoredAny, Visitor};
use serde_json::value::RawValue;
use serde_path_to_error::Segment;

use super::TypeNames;
use crate::wire::Unreadable;

/// The longest JSON key that an error quotes. A longer one is probably data rather than a field's name.
const MAX_FIELD_BYTES: usize = 64;

/// Decodes JSON, and checks that the result has the expected `names`: an aggregate type and an event type. An enum with
/// `#[serde(untagged)]` could give another variant.
///
/// For an enum, `variant` is serde's index of the variant that has these names. `names_of` returns the names of the
/// decoded event. It returns `None` for a variant with `#[event(transparent)]`, which wraps another event type and has
/// no names of its own.
///
/// # Errors
/// Fails if the payload does not fit the type, or decodes as an event with other names.
pub fn decode_json<E: DeserializeOwned>(
    names: TypeNames,
    variant: Option<u32>,
    payload: &[u8],
    names_of: impl FnOnce(&E) -> Option<TypeNames>,
) -> Result<E, Unreadable> {
    let event: E = parse(variant, payload)?;

    let found = match names_of(&event) {
        Some(found) if found == names => return Ok(event),
        Some((_aggregate_type, event_type)) => format!("`{event_type}`"),
        None => "another variant".to_owned(),
    };

    let (_aggregate_type, expected) = names;
    Err(Unreadable::new("the payload", format!("decodes as {found}, not as `{expected}`")))
}

/// Decodes the payload as it is, or else as the content of the enum variant with the index `variant`.
fn parse<E: DeserializeOwned>(variant: Option<u32>, payload: &[u8]) -> Result<E, Unreadable> {
    let parsed = if payload.is_empty() { parse_empty::<E>() } else { serde_json::from_slice(payload) };
    let error = match parsed {
        Ok(event) => return Ok(event),
        Err(error) => error,
    };

    // An enum also accepts the bare content of the variant that the event's type selects.
    if let Some(index) = variant
        && lacks_tag::<E>(payload)
    {
        return parse_variant(index, payload);
    }

    Err(mismatch::<E>(find_invalid_field::<E>(payload).as_deref(), &error))
}

/// Decodes an empty payload, such as that of a CloudEvent without data. Tries each JSON form of "nothing", which fits a
/// type that has no fields, or a default for each.
fn parse_empty<E: DeserializeOwned>() -> serde_json::Result<E> {
    serde_json::from_str("null").or_else(|_| serde_json::from_str("[]")).or_else(|_| serde_json::from_str("{}"))
}

/// Decodes the payload as the content of one variant.
fn parse_variant<E: DeserializeOwned>(index: u32, payload: &[u8]) -> Result<E, Unreadable> {
    // An event's variant always has fields, so an empty payload stands for an object that sets none of them.
    let json = if payload.is_empty() { b"{}".as_slice() } else { payload };
    let content: &RawValue = serde_json::from_slice(json).map_err(|error| mismatch::<E>(None, &error))?;

    // Present the payload to serde as the map `{index: content}`, which is the form of a tagged variant.
    let tagged = MapDeserializer::<_, serde_json::Error>::new(std::iter::once((index, content)));
    serde_path_to_error::deserialize(MapAccessDeserializer::new(tagged)).map_err(|error| {
        // The first segment of the path is the tag that was added above.
        let path_in_payload = error.path().iter().skip(1);
        mismatch::<E>(field_name(path_in_payload).as_deref(), error.inner())
    })
}

/// Whether `E` expects `{"Variant": …}`, and the payload has another form.
fn lacks_tag<E: DeserializeOwned>(payload: &[u8]) -> bool {
    let variants = variant_names::<E>();
    let expects_tag = !variants.is_empty();
    expects_tag && !has_tag(payload, variants)
}

/// Whether the payload is a JSON object whose only member is named after one of the `variants`.
fn has_tag(payload: &[u8], variants: &[&str]) -> bool {
    let Ok(members) = serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(payload) else { return false };
    members.len() == 1 && variants.iter().any(|name| members.contains_key(*name))
}

/// Returns the variants of `E`, or none unless it is an enum with serde's default representation.
fn variant_names<E: DeserializeOwned>() -> &'static [&'static str] {
    // Serde has no way to ask for the names, but an enum passes them to its deserializer. Start a deserialization only
    // to record them.
    let mut variants: &'static [&'static str] = &[];
    drop(E::deserialize(VariantNames(&mut variants)));
    variants
}

/// Records the variants of an enum with serde's default representation, and always fails.
struct VariantNames<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for VariantNames<'_> {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(serde_json::Error::custom("no input"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = variants;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

/// Returns the path of the field at which decoding fails, or `None` if it does not fail within a field.
///
/// Tracking the path allocates for every key, so only a payload that has already failed is parsed with it.
fn find_invalid_field<E: DeserializeOwned>(payload: &[u8]) -> Option<String> {
    let mut parser = serde_json::Deserializer::from_slice(payload);
    match serde_path_to_error::deserialize::<_, E>(&mut parser) {
        Ok(_) => None,
        Err(error) => field_name(error.path().iter()),
    }
}

/// Explains why the payload does not match `E`. `field` is `None` if the payload as a whole is at fault.
fn mismatch<E>(field: Option<&str>, error: &serde_json::Error) -> Unreadable {
    let type_name = std::any::type_name::<E>();
    let prefix = match field {
        Some(field) => format!("does not match `{type_name}`: field `{field}`: "),
        None => format!("does not match `{type_name}`: "),
    };

    match describe_unknown_member(&error.to_string()) {
        Some(problem) => Unreadable::new("the payload", prefix + problem),
        None => Unreadable::new("the payload", prefix + &without_values(error)),
    }
}

/// Recognizes serde's message for a variant or field that the type lacks, and returns what is reported instead.
fn describe_unknown_member(message: &str) -> Option<&'static str> {
    if message.starts_with("unknown variant") {
        Some("unknown enum value")
    } else if message.starts_with("data did not match any variant") {
        Some("no variant matches")
    } else if message.starts_with("unknown field") {
        Some("unknown field")
    } else {
        None
    }
}

/// Formats a path such as `lines.0.unit`, unless it is empty. A map's keys are data, so those that do not look like a
/// field become `*`.
fn field_name<'a>(path: impl Iterator<Item = &'a Segment>) -> Option<String> {
    let parts: Vec<String> = path
        .map(|segment| match segment {
            Segment::Seq { index } => index.to_string(),
            Segment::Map { key } | Segment::Enum { variant: key } if looks_like_field(key) => key.clone(),
            _ => "*".to_owned(),
        })
        .collect();

    if parts.is_empty() { None } else { Some(parts.join(".")) }
}

fn looks_like_field(key: &str) -> bool {
    key.len() <= MAX_FIELD_BYTES
        && key.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && key.chars().all(|character| character.is_alphanumeric() || matches!(character, '_' | '-'))
}

/// Describes an error without the parts of its message that can quote the payload.
fn without_values(error: &serde_json::Error) -> String {
    let message = error.to_string();
    if !error.is_data() {
        return format!("invalid JSON: {message}");
    }

    let is_mismatch = message.starts_with("invalid type: ") || message.starts_with("invalid value: ");
    if is_mismatch && let Some((_found, expected)) = message.rsplit_once(", expected ") {
        return format!("expected {expected}");
    }
    if message.starts_with("missing field") {
        return message;
    }

    format!("invalid value at line {} column {}", error.line(), error.column())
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
