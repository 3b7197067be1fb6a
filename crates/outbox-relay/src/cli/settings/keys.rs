//! The types that define a configuration key, and the parser for each type of value.
//!
//! A [`Key`] says in which section the key may be set ([`Place`]), which type its value has ([`Kind`]) and what applies
//! if it is unset ([`KeyDefault`]). Every value reaches [`Key::parse`] as text, whether it comes from the file, an
//! environment variable or a flag, and becomes a [`Value`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use outbox_core::units::{format_duration, format_size, parse_duration, parse_size};
use outbox_core::{Pattern, SecretSource};

use crate::RouteConfig;
use crate::admin::failure::problem::list;

/// The definition of a configuration key.
#[derive(Debug)]
pub(crate) struct Key {
    pub(crate) place: Place,
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) default: KeyDefault,
    /// The field of a route's [`RouteConfig`] that the key sets, if any.
    pub(crate) field: Option<Field>,
    #[cfg_attr(not(test), expect(dead_code, reason = "read by the test that writes the reference page"))]
    pub(crate) doc: &'static str,
}

/// Defines a key.
pub(crate) const fn key(place: Place, name: &'static str, kind: Kind, default: KeyDefault, doc: &'static str) -> Key {
    Key { place, name, kind, default, field: None, doc }
}

/// Defines a key that sets a field of [`RouteConfig`], and has that field's default.
pub(crate) const fn field_key(place: Place, name: &'static str, kind: Kind, field: Field, doc: &'static str) -> Key {
    Key { place, name, kind, default: KeyDefault::FromField, field: Some(field), doc }
}

impl Key {
    /// The name with its section, such as `relay.window`, by which messages refer to the key.
    pub(crate) fn full_name(&self) -> String {
        match self.place {
            Place::Section(section) => format!("{section}.{}", self.name),
            Place::RelayOrRoute => format!("relay.{}", self.name),
        }
    }

    /// The key's allowed paths, in increasing precedence.
    pub(crate) fn paths(&self) -> Vec<String> {
        match self.place {
            Place::Section(_) => vec![self.full_name()],
            Place::RelayOrRoute => vec![self.full_name(), format!("route.{}", self.name)],
        }
    }

    pub(crate) const fn is_secret(&self) -> bool {
        matches!(self.kind, Kind::SecretUrl | Kind::Secret | Kind::SecretTable)
    }

    /// Parses a value. The error never quotes a secret.
    pub(crate) fn parse(&self, text: &str) -> Result<Value, String> {
        match self.kind {
            Kind::Text | Kind::Secret | Kind::Path => Ok(Value::Text(text.to_owned())),
            // Only the reader of the key's section knows the structure of these, so it parses them later.
            Kind::Tables | Kind::Any => Ok(Value::Text(text.to_owned())),
            Kind::Switch => parse_switch(text).map(Value::Switch),
            Kind::SecretUrl => parse_secret_url(text).map(Value::Text),
            Kind::Number => parse_number(text).map(Value::Number),
            Kind::Choice(words) if words.contains(&text) => Ok(Value::Text(text.to_owned())),
            Kind::Choice(words) => Err(format!("`{text}` is not one of {}", list(words))),
            Kind::Duration => parse_duration(text).map(Value::Duration),
            Kind::OptionalDuration if text == "off" => Ok(Value::OptionalDuration(None)),
            Kind::OptionalDuration => Ok(Value::OptionalDuration(Some(parse_duration(text)?))),
            Kind::Size => parse_size(text).map(Value::Size),
            Kind::Address => parse_address(text).map(Value::Address),
            // The table is only validated here. It stays text, like any other secret, so that a file can supply it.
            Kind::SecretTable => {
                parse_table(text)?;
                Ok(Value::Text(text.to_owned()))
            }
            Kind::List => parse_list(text).map(Value::List),
            Kind::CommaSeparated => Ok(Value::Text(to_comma_separated(text))),
            Kind::Command => parse_command(text).map(Value::List),
            Kind::Patterns => parse_patterns(text).map(Value::Patterns),
        }
    }

    /// The default in configuration syntax, or `None` if there is no fixed default.
    pub(crate) fn default_text(&self) -> Option<String> {
        self.default_text_in(RouteConfig::new("default"))
    }

    /// Like [`default_text`](Self::default_text), but reads a route setting from `defaults`. A route's broker can
    /// change those: a Kafka route has larger batches, for example.
    pub(crate) fn default_text_in(&self, defaults: RouteConfig) -> Option<String> {
        match self.default {
            KeyDefault::Literal(text) => Some(text.to_owned()),
            KeyDefault::FromField => self.field.map(|field| field.format(defaults)),
            KeyDefault::Described(_) | KeyDefault::Required { .. } => None,
        }
    }
}

/// The sections of the configuration in which a key is allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// In this section only, such as `database` or `route.kafka`.
    Section(&'static str),
    /// In `[relay]`, or in a `[[route]]` as an override.
    RelayOrRoute,
}

/// The type and syntax of a value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    /// Any text.
    Text,
    /// A URL that may hold a password. Can also be given as `<key>_file`, the path of a file that holds it.
    SecretUrl,
    /// A password or other secret, which is never displayed. Can also be given as `<key>_file`.
    Secret,
    /// A secret table of strings. As a variable or in a `<key>_file`: a JSON object.
    SecretTable,
    /// An array of tables. As a variable or flag: a JSON array of objects.
    Tables,
    /// The path of a file.
    Path,
    /// `true` or `false`.
    Switch,
    /// A non-negative integer.
    Number,
    /// One of the listed strings.
    Choice(&'static [&'static str]),
    /// An address and port, or `off`.
    Address,
    /// A duration with a unit, such as `50ms`.
    Duration,
    /// A duration, or `off`.
    OptionalDuration,
    /// A size with a unit, such as `64MiB`.
    Size,
    /// A list of patterns. As a variable or flag: separated by commas, or a JSON array.
    Patterns,
    /// A list of strings, with the same syntax as `Patterns`.
    List,
    /// A comma-separated string or a list of strings. Both are read as the comma-separated string.
    CommaSeparated,
    /// A program and its arguments, which are never shown. As a variable or flag: a JSON array.
    Command,
    /// Any TOML value, which a mapping or a custom publisher's config type validates. As a variable or flag: text or
    /// JSON.
    Any,
}

/// A field of [`RouteConfig`], as a function that borrows it. The same function serves to write the configured value
/// and to read the default.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Field {
    Attempts(fn(&mut RouteConfig) -> &mut u32),
    Count(fn(&mut RouteConfig) -> &mut usize),
    Size(fn(&mut RouteConfig) -> &mut usize),
    Duration(fn(&mut RouteConfig) -> &mut Duration),
}

impl Field {
    /// The field's value in `config`, in configuration syntax.
    fn format(self, mut config: RouteConfig) -> String {
        match self {
            Self::Attempts(borrow) => borrow(&mut config).to_string(),
            Self::Count(borrow) => borrow(&mut config).to_string(),
            Self::Size(borrow) => format_size(*borrow(&mut config)),
            Self::Duration(borrow) => format_duration(*borrow(&mut config)),
        }
    }
}

/// What applies if a key is unset.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(not(test), expect(dead_code, reason = "only the test that writes the reference page reads descriptions"))]
pub(crate) enum KeyDefault {
    /// This value, in configuration syntax.
    Literal(&'static str),
    /// No value, so the key's reader decides what happens. The text describes that on the reference page.
    Described(&'static str),
    /// The value that the key's [`Field`] has in [`RouteConfig::new`].
    FromField,
    /// The key must be set. The error for the missing key shows the example.
    Required { example: &'static str },
}

/// A parsed value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Text(String),
    /// A secret given as `<key>_file`.
    SecretFile(SecretSource),
    Number(u64),
    Switch(bool),
    Duration(Duration),
    /// `None` is `off`.
    OptionalDuration(Option<Duration>),
    Size(usize),
    /// `None` is `off`.
    Address(Option<SocketAddr>),
    Patterns(Vec<Pattern>),
    List(Vec<String>),
}

impl Value {
    /// Returns the value if it is text. A secret file is read again for its current content.
    pub(super) fn read_text(&self) -> Option<String> {
        match self {
            Self::Text(text) => Some(text.clone()),
            Self::SecretFile(source) => Some(source.current()),
            _ => None,
        }
    }

    /// Like [`read_text`](Self::read_text), but also formats other values, as an option of a broker URL would have
    /// them. Returns `None` for the types that no such option has.
    pub(super) fn read_as_url_option(&self) -> Option<String> {
        Some(match self {
            Self::Text(text) => text.clone(),
            Self::SecretFile(source) => source.current(),
            Self::List(items) => serde_json::Value::from(items.clone()).to_string(),
            Self::Number(number) => number.to_string(),
            Self::Switch(switch) => switch.to_string(),
            Self::Duration(duration) => format_duration(*duration),
            Self::Size(bytes) => format_size(*bytes),
            Self::Address(_) | Self::OptionalDuration(_) | Self::Patterns(_) => return None,
        })
    }
}

/// Parses a JSON object whose members are all strings.
pub(super) fn parse_table(json: &str) -> Result<BTreeMap<String, String>, &'static str> {
    serde_json::from_str(json).map_err(|_| "must be a table of strings, or a JSON object of strings")
}

fn parse_switch(text: &str) -> Result<bool, String> {
    text.parse().map_err(|_| format!("`{text}` is neither `true` nor `false`"))
}

fn parse_number(text: &str) -> Result<u64, String> {
    text.replace('_', "").parse().map_err(|_| format!("`{text}` is not a non-negative integer"))
}

/// Accepts a URL, or a connection string of `key=value` pairs.
fn parse_secret_url(text: &str) -> Result<String, String> {
    // Reject multi-line values, because a second line might be another secret that would be displayed with the URL.
    if text.contains(char::is_control) {
        return Err("must be one line".to_owned());
    }
    if !text.contains("://") && !text.contains('=') {
        return Err("is not a URL".to_owned());
    }
    Ok(text.to_owned())
}

fn to_comma_separated(text: &str) -> String {
    match serde_json::from_str::<Vec<String>>(text) {
        Ok(items) => items.join(","),
        // Text that is not a valid JSON array is used as it is, because an IPv6 address also starts with `[`.
        Err(_) => text.to_owned(),
    }
}

/// Parses `order.*,paid` or `["order.*", "paid"]`. The JSON form allows names that contain commas.
fn parse_list(text: &str) -> Result<Vec<String>, String> {
    if text.trim_start().starts_with('[') {
        serde_json::from_str(text).map_err(|_| "is not a list of strings such as [\"order.*\", \"paid\"]".to_owned())
    } else {
        Ok(text.split(',').map(|item| item.trim().to_owned()).collect())
    }
}

fn parse_command(json: &str) -> Result<Vec<String>, String> {
    const INVALID: &str =
        r#"must be a list of a program and its arguments, such as ["cat", "/run/token"]; no shell is used"#;

    match serde_json::from_str::<Vec<String>>(json) {
        Ok(words) if words.first().is_some_and(|program| !program.is_empty()) => Ok(words),
        _ => Err(INVALID.to_owned()),
    }
}

fn parse_patterns(text: &str) -> Result<Vec<Pattern>, String> {
    let items = parse_list(text)?;
    if items.is_empty() {
        return Err("is an empty list, which matches nothing; leave the key out to match all".to_owned());
    }

    items.iter().map(|item| Pattern::new(item.as_str()).map_err(|error| format!("`{item}` {error}"))).collect()
}

fn parse_address(text: &str) -> Result<Option<SocketAddr>, String> {
    if text == "off" {
        return Ok(None);
    }

    let numeric = match text.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => text.to_owned(),
    };
    match numeric.parse() {
        Ok(address) => Ok(Some(address)),
        Err(_) => Err(format!("`{text}` is not an IP address with a port, for example `127.0.0.1:9464`, nor `off`")),
    }
}
