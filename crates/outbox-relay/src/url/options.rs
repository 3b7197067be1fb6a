//! Deserializes a config type from options that are all text, as in a URL or the environment. Errors never quote a
//! value, which may be a secret.

use std::fmt;

use outbox_core::ConfigError;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, Expected, IntoDeserializer, Unexpected, Visitor};

/// Parses each option as the type of the field with its name. Tables are JSON, and lists are JSON or comma-separated.
/// `other_names` are options that the caller has taken out, which the error for an unknown option lists too.
pub(crate) fn parse<'a, T: DeserializeOwned>(
    options: impl Iterator<Item = (&'a str, &'a str)>,
    other_names: &[&'static str],
) -> Result<T, ConfigError> {
    let mut last = ("", "");
    let options = options.inspect(|option| last = *option).map(|(name, text)| (name, Text(text)));
    T::deserialize(MapDeserializer::new(options)).map_err(|error: Error| error.at(last, other_names))
}

/// Whether an option's name suggests that its value is a secret.
pub(crate) fn looks_secret(name: &str) -> bool {
    let ends = [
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
    ends.iter().any(|end| name.ends_with(end))
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("is missing")]
    Missing(&'static str),
    /// The type has only these options.
    #[error("unknown option; expected one of {}", .0.join(", "))]
    Unknown(Vec<&'static str>),
    #[error("{0}")]
    Invalid(String),
    /// The message of a `Deserialize` implementation, which may quote the value.
    #[error("{0}")]
    Custom(String),
}

impl Error {
    fn at(self, (name, text): (&str, &str), other_names: &[&'static str]) -> ConfigError {
        match self {
            Self::Missing(name) => ConfigError::new(name, self.to_string()),
            Self::Unknown(mut known) => {
                for other in other_names {
                    if !known.contains(other) {
                        known.push(other);
                    }
                }
                ConfigError::new(name.to_owned(), Self::Unknown(known).to_string())
            }
            Self::Invalid(problem) => ConfigError::new(name.to_owned(), problem),
            Self::Custom(problem) => {
                let quoted = [format!("`{text}`"), format!("{text:?}")];
                let problem = quoted.iter().fold(problem, |problem, quoted| problem.replace(quoted, "the value"));
                let mut redactor = outbox_core::Redactor::default();
                redactor.add(text);
                ConfigError::new(name.to_owned(), redactor.redact(&problem))
            }
        }
    }

    fn expected(what: &dyn Expected) -> Self {
        Self::Invalid(format!("expected {what}"))
    }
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

struct Text<'a>(&'a str);

impl Text<'_> {
    fn json<V: Expected, T>(
        self,
        visitor: V,
        visit: impl FnOnce(serde_json::Value, V) -> serde_json::Result<T>,
    ) -> Result<T, Error> {
        let error = Error::expected(&visitor);
        serde_json::from_str(self.0).and_then(|json| visit(json, visitor)).map_err(|_| error)
    }
}

impl IntoDeserializer<'_, Error> for Text<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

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
        match serde_json::from_str(self.0) {
            Ok(serde_json::Value::Array(_) | serde_json::Value::Object(_)) => {
                self.json(visitor, Deserializer::deserialize_any)
            }
            _ => visitor.visit_str(self.0),
        }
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
        visitor.visit_seq(SeqDeserializer::new(self.0.split_terminator(',').map(str::trim).map(Text)))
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
