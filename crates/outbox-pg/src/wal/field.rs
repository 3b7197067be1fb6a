//! The fields of an event, and the settings that say where in a row their values come from.
//!
//! In the configuration, a [`FieldSource`] is either a column name or a TOML table:
//!
//! ```toml
//! payload = "body"
//! event_type = { column = "body", path = ["type"], fallback = { value = "unknown" } }
//! ```
//!
//! A source and its chain of fallbacks are tried in order, until one of them has a value.
//!
//! A missing JSON member is `NULL` for an optional field, and makes the row malformed for a required one. With a
//! content type other than `application/json`, the payload is sent as bytes.
//!
//! As a name or a header, a `bytea` gives its UTF-8 text. It stays in hex format if it is empty, is not UTF-8, has an
//! ASCII control character or starts with `\x`. A filter matches both forms.

use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::event::MAX_NAME_BYTES;

/// The maximum length of an identifier. PostgreSQL truncates longer ones (`NAMEDATALEN` - 1).
const MAX_IDENTIFIER_BYTES: usize = 63;

const MAX_FALLBACKS: usize = 3;

const MAX_PATH_STEPS: usize = 8;

/// A field of an event that a [`TableMapping`](super::TableMapping) reads from a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Field {
    /// The event ID. A value that is not a UUID is hashed into one.
    EventId,
    /// The aggregate type.
    AggregateType,
    /// The aggregate ID.
    AggregateId,
    /// The event type.
    EventType,
    /// The payload.
    Payload,
    /// The time at which the event was created.
    CreatedAt,
    /// A JSON object of headers.
    Headers,
    /// The payload's content type.
    ContentType,
    /// The time before which the event must not be published. The event is scheduled only if this is over 1 s after
    /// both its creation time and its commit time. Otherwise it is published at once, in commit order.
    DueAt,
    /// Headers as Java properties text, which is how Quarkus stores the trace context.
    TraceContext,
}

impl Field {
    /// All fields, in declaration order.
    pub const ALL: [Self; 10] = [
        Self::EventId,
        Self::AggregateType,
        Self::AggregateId,
        Self::EventType,
        Self::Payload,
        Self::CreatedAt,
        Self::Headers,
        Self::ContentType,
        Self::DueAt,
        Self::TraceContext,
    ];

    /// Returns the field's configuration key.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::EventId => "event_id",
            Self::AggregateType => "aggregate_type",
            Self::AggregateId => "aggregate_id",
            Self::EventType => "event_type",
            Self::Payload => "payload",
            Self::CreatedAt => "created_at",
            Self::Headers => "headers",
            Self::ContentType => "content_type",
            Self::DueAt => "due_at",
            Self::TraceContext => "trace_context",
        }
    }

    /// Whether every mapping has a source for this field.
    #[must_use]
    pub const fn is_required(self) -> bool {
        matches!(self, Self::EventId | Self::AggregateType | Self::AggregateId | Self::EventType | Self::Payload)
    }
}

/// The unit of a timestamp that is stored as a number since 1970-01-01 UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Epoch {
    /// Seconds.
    Seconds,
    /// Milliseconds.
    Milliseconds,
    /// Microseconds.
    Microseconds,
}

/// Where a value comes from: a column, a member of the JSON in a column, or a constant.
///
/// Deserializes from a column name, or from a table with the keys below.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FieldSource {
    /// The column to read. Exactly one of `column` and `value` must be set.
    pub column: Option<String>,
    /// Up to 8 object keys and array indexes that select a member of the column's JSON, as PostgreSQL's `#>>` does.
    /// Default: none, which selects the whole column.
    pub path: Vec<String>,
    /// A constant.
    pub value: Option<String>,
    /// Reads the column or member as a number of this unit. Only for `created_at` and `due_at`. Default `None`.
    pub epoch: Option<Epoch>,
    /// The source to use if the result is NULL or empty, the member is missing, or the column is not JSON. A chain has
    /// at most 4 sources. Default `None`.
    pub fallback: Option<Box<Self>>,
}

impl FieldSource {
    /// Returns a source that reads a whole column.
    pub fn column(column: impl Into<String>) -> Self {
        Self { column: Some(column.into()), ..Self::default() }
    }

    /// Returns a source with a constant value.
    pub fn value(value: impl Into<String>) -> Self {
        Self { value: Some(value.into()), ..Self::default() }
    }

    /// Returns a source that reads a member of the JSON in a column.
    pub fn member(column: impl Into<String>, path: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { path: path.into_iter().map(Into::into).collect(), ..Self::column(column) }
    }

    /// Sets [`epoch`](Self::epoch).
    #[must_use]
    pub fn with_epoch(mut self, epoch: Epoch) -> Self {
        self.epoch = Some(epoch);
        self
    }

    /// Appends `fallback` to the chain of fallbacks.
    #[must_use]
    pub fn or(mut self, fallback: Self) -> Self {
        let next = match self.fallback.take() {
            Some(next) => next.or(fallback),
            None => fallback,
        };
        self.fallback = Some(Box::new(next));
        self
    }

    /// Iterates over this source and its fallbacks.
    pub(crate) fn with_fallbacks(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |source| source.fallback.as_deref())
    }

    /// Returns the column if the source consists of nothing else.
    pub(crate) fn plain_column(&self) -> Option<&str> {
        let is_plain = self.path.is_empty() && self.value.is_none() && self.epoch.is_none() && self.fallback.is_none();
        if is_plain { self.column.as_deref() } else { None }
    }

    /// Iterates over the columns that the chain reads.
    pub(super) fn columns(&self) -> impl Iterator<Item = &str> {
        self.with_fallbacks().filter_map(|source| source.column.as_deref())
    }

    /// Validates the chain, whose value is used for `target`.
    pub(super) fn validate(&self, target: Target) -> Result<(), String> {
        let fallbacks = self.with_fallbacks().skip(1).count();
        if fallbacks > MAX_FALLBACKS {
            return Err(format!("a source can have at most {MAX_FALLBACKS} fallbacks"));
        }

        self.with_fallbacks().try_for_each(|source| source.validate_without_fallback(target))
    }

    fn validate_without_fallback(&self, target: Target) -> Result<(), String> {
        match (&self.column, &self.value) {
            (Some(_), Some(_)) => {
                return Err("set `column` or `value`, not both; a default belongs in `fallback`".into());
            }
            (None, None) => return Err("set `column` or `value`".into()),
            (None, Some(_)) if !self.path.is_empty() || self.epoch.is_some() => {
                return Err("`path` and `epoch` need a `column`".into());
            }
            (None, Some(value)) => validate_constant(value, target)?,
            (Some(_), None) => validate_path(&self.path)?,
        }

        let is_time = matches!(target, Target::Field(Field::CreatedAt | Field::DueAt));
        if self.epoch.is_some() && !is_time {
            return Err("`epoch` applies only to created_at and due_at".into());
        }
        Ok(())
    }
}

/// What a value is used for, which decides the rules that it must follow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Field(Field),
    Header,
    Filter,
}

impl<'de> Deserialize<'de> for FieldSource {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NameOrTable)
    }
}

/// Deserializes a [`FieldSource`] from either of its two forms.
struct NameOrTable;

impl<'de> Visitor<'de> for NameOrTable {
    type Value = FieldSource;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a column name, or a table with `column` or `value`")
    }

    fn visit_str<E: serde::de::Error>(self, column: &str) -> Result<FieldSource, E> {
        Ok(FieldSource::column(column))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<FieldSource, A::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Keys {
            column: Option<String>,
            #[serde(default, deserialize_with = "path_steps")]
            path: Vec<String>,
            value: Option<String>,
            epoch: Option<Epoch>,
            fallback: Option<Box<FieldSource>>,
        }

        let Keys { column, path, value, epoch, fallback } = Keys::deserialize(MapAccessDeserializer::new(map))?;
        Ok(FieldSource { column, path, value, epoch, fallback })
    }
}

/// Selects the rows of a table that become events. Other rows are skipped.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `column` and `equals`")]
#[non_exhaustive]
pub struct RowFilter {
    /// The column to compare.
    pub column: String,
    /// Selects a member of the column's JSON, as [`FieldSource::path`] does. Default: none.
    #[serde(default, deserialize_with = "path_steps")]
    pub path: Vec<String>,
    /// The values that match, compared exactly as text. A boolean is `true` or `false`. NULL never matches.
    #[serde(deserialize_with = "one_or_more")]
    pub equals: Vec<String>,
}

impl RowFilter {
    /// Returns a filter for the rows in which `column` has one of these values.
    pub fn new(column: impl Into<String>, equals: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { column: column.into(), path: Vec::new(), equals: equals.into_iter().map(Into::into).collect() }
    }

    /// Sets [`path`](Self::path).
    #[must_use]
    pub fn with_path(mut self, path: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.path = path.into_iter().map(Into::into).collect();
        self
    }

    /// Returns the source of the value that is compared.
    pub(crate) fn source(&self) -> FieldSource {
        FieldSource::member(&self.column, &self.path)
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if self.equals.is_empty() {
            return Err("`equals` needs at least one value".into());
        }

        for value in &self.equals {
            validate_constant(value, Target::Filter)?;
        }
        validate_path(&self.path)
    }
}

/// Deserializes a JSON path, with each array index as text.
fn path_steps<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a key, or an array index of 0 or more")]
    enum Step {
        Key(String),
        Index(u32),
    }

    let mut path = Vec::new();
    for step in Vec::<Step>::deserialize(deserializer)? {
        match step {
            Step::Key(key) => path.push(key),
            Step::Index(index) => path.push(index.to_string()),
        }
    }
    Ok(path)
}

/// Deserializes a string or a list of strings.
fn one_or_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings; quote numbers and booleans")]
    enum Values {
        One(String),
        More(Vec<String>),
    }

    Ok(match Values::deserialize(deserializer)? {
        Values::One(value) => vec![value],
        Values::More(values) => values,
    })
}

fn validate_constant(value: &str, target: Target) -> Result<(), String> {
    if target == Target::Field(Field::EventId) {
        return Err("`value` would give several events the same ID; use a column".into());
    }

    // The table `events` limits the length of these columns.
    let has_length_limit = matches!(
        target,
        Target::Field(Field::AggregateType | Field::AggregateId | Field::EventType | Field::ContentType)
    );
    if has_length_limit && !(1..=MAX_NAME_BYTES).contains(&value.len()) {
        return Err(format!("`value` must be 1 to {MAX_NAME_BYTES} bytes"));
    }

    if value.contains('\0') {
        return Err("a value cannot contain a NUL character".into());
    }
    Ok(())
}

fn validate_path(path: &[String]) -> Result<(), String> {
    if path.len() > MAX_PATH_STEPS {
        return Err(format!("`path` can have at most {MAX_PATH_STEPS} steps"));
    }
    if path.iter().any(|step| step.contains('\0')) {
        return Err("`path` cannot contain a NUL character".into());
    }
    Ok(())
}

/// Whether `text` is usable as a PostgreSQL identifier, such as the name of a mapped column.
pub(super) fn is_valid_identifier(text: &str) -> bool {
    (1..=MAX_IDENTIFIER_BYTES).contains(&text.len()) && !text.contains(char::is_control)
}
