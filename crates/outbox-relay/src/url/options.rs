//! Deserializes a config type from options that are all text, as in a URL or the environment. Errors never quote a
//! value, which may be a secret.
//!
//! [`parse`] presents the options to serde as a map. Each value is a [`Text`], a deserializer that converts its text to
//! whichever type the field asks for. [`Error`] implements serde's error trait so that it can drop the offending value
//! from each of serde's standard messages.

use std::fmt;

use outbox_core::ConfigError;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, Expected, IntoDeserializer, Unexpected, Visitor};

/// An option whose name has one of these endings probably holds a secret.
const SECRET_SUFFIXES: [&str; 13] = [
    "password",
    "passphrase",
    "secret",
    "token",
    "credentials",
    "authorization",
    "api_key",
    "access_key",
    "private_key",
    "secret_key",
    "signing_key",
    "encryption_key",
    "nkey",
];

/// Parses each option as the type of the field with its name. Tables are JSON, and lists are JSON or comma-separated.
///
/// `other_names` are valid options that the caller handles itself and has removed. The error for an unknown option
/// lists them together with the fields of `T`.
pub(crate) fn parse<'a, T: DeserializeOwned>(
    options: impl Iterator<Item = (&'a str, &'a str)>,
    other_names: &[&'static str],
) -> Result<T, ConfigError> {
    // Serde's errors do not name the field that they belong to. Serde takes the options from the iterator one at a time
    // and stops at the first error, so the last option that it took is the one at fault.
    let mut current = Entry::default();
    let recorded = options.inspect(|&(name, text)| current = Entry { name, text });
    let map = MapDeserializer::new(recorded.map(|(name, text)| (name, Text(text))));

    T::deserialize(map).map_err(|error: Error| error.into_config_error(current, other_names))
}

/// Parses the text of a single option.
pub(super) fn parse_one<T: DeserializeOwned>(name: &str, text: &str) -> Result<T, ConfigError> {
    let other_names = [];
    T::deserialize(Text(text)).map_err(|error| error.into_config_error(Entry { name, text }, &other_names))
}

/// Whether an option's name suggests that its value is a secret.
pub(crate) fn looks_secret(name: &str) -> bool {
    SECRET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// One option.
#[derive(Clone, Copy, Default)]
struct Entry<'a> {
    name: &'a str,
    text: &'a str,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("is missing")]
    Missing(&'static str),
    /// The option is not a field of the type. Holds the names that are valid.
    #[error("unknown option; expected one of {}", .0.join(", "))]
    Unknown(Vec<&'static str>),
    #[error("{0}")]
    Invalid(String),
    /// The message of a `Deserialize` implementation, which may quote the value.
    #[error("{0}")]
    Custom(String),
}

impl Error {
    /// Attributes the error to the option that was being read, unless it is about a missing one.
    fn into_config_error(self, option: Entry<'_>, other_names: &[&'static str]) -> ConfigError {
        let problem = match self {
            Self::Missing(name) => return ConfigError::new(name, self.to_string()),
            Self::Unknown(mut known) => {
                for other in other_names {
                    if !known.contains(other) {
                        known.push(other);
                    }
                }
                // The message is that of the same error, with the longer list.
                Self::Unknown(known).to_string()
            }
            Self::Invalid(problem) => problem,
            Self::Custom(problem) => without_value(&problem, option.text),
        };

        ConfigError::new(option.name.to_owned(), problem)
    }

    fn expected(what: &dyn Expected) -> Self {
        Self::Invalid(format!("expected {what}"))
    }
}

/// Removes a value from a message.
pub(crate) fn without_value(message: &str, value: &str) -> String {
    let reworded = message.replace(&format!("`{value}`"), "the value").replace(&format!("{value:?}"), "the value");

    // The message may also contain the value without quotes.
    let mut redactor = outbox_core::Redactor::default();
    redactor.add(value);
    redactor.redact(&reworded)
}

impl de::Error for Error {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::Custom(message.to_string())
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::expected(expected)
    }

    fn invalid_value(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::expected(expected)
    }

    fn unknown_variant(_: &str, known: &'static [&'static str]) -> Self {
        Self::Invalid(format!("expected one of {}", known.join(", ")))
    }

    fn unknown_field(_: &str, known: &'static [&'static str]) -> Self {
        Self::Unknown(known.to_vec())
    }

    fn missing_field(name: &'static str) -> Self {
        Self::Missing(name)
    }
}

/// A deserializer for the text of one option, which it interprets as the type that the field asks for.
struct Text<'a>(&'a str);

impl Text<'_> {
    /// Parses the text as JSON and calls `deserialize` on it. The errors of `serde_json` may quote the value, so they
    /// are replaced with one that says only what was expected.
    fn json<V: Expected, T>(
        self,
        visitor: V,
        deserialize: impl FnOnce(serde_json::Value, V) -> serde_json::Result<T>,
    ) -> Result<T, Error> {
        let error = Error::expected(&visitor);
        serde_json::from_str(self.0).and_then(|json| deserialize(json, visitor)).map_err(|_| error)
    }
}

impl IntoDeserializer<'_, Error> for Text<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Implements each of these methods by parsing the text as JSON.
macro_rules! as_json {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.json(visitor, Deserializer::$method)
        }
    )*};
}

impl<'de> Deserializer<'de> for Text<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // The field has not said which type it wants, so `123` or `true` may well be meant as text. Only an array or an
        // object is taken for JSON.
        let is_structured =
            matches!(serde_json::from_str(self.0), Ok(serde_json::Value::Array(_) | serde_json::Value::Object(_)));

        if is_structured { self.json(visitor, Deserializer::deserialize_any) } else { visitor.visit_str(self.0) }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.starts_with('[') {
            return self.json(visitor, Deserializer::deserialize_seq);
        }

        let items = self.0.split_terminator(',').map(|item| Text(item.trim()));
        visitor.visit_seq(SeqDeserializer::new(items))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if self.0.starts_with('{') {
            return self.json(visitor, |json, visitor| json.deserialize_enum(name, variants, visitor));
        }
        visitor.visit_enum(self.0.into_deserializer())
    }

    as_json! {
        deserialize_bool deserialize_f32 deserialize_f64 deserialize_map
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
    }

    serde::forward_to_deserialize_any! {
        char bytes byte_buf unit unit_struct tuple tuple_struct struct identifier ignored_any
    }
}
