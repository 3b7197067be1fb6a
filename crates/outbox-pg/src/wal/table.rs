//! The mapping of one table's rows to events: its builder methods, validation and form in the configuration file.
//!
//! Capture and a cut-over both use a mapping.
//!
//! Most fields' sources are a plain column, whose name is kept in a member such as `payload`, or in `header_columns`.
//! Those strings cannot express a part of a column's JSON, a constant or a fallback, so the maps `sources` and
//! `header_sources` can override them. `source_ref` and `header_refs` resolve these overrides.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outbox_core::ConfigError;
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Deserializer};

use super::field::{Field, FieldSource, RowFilter, Target, is_valid_identifier};
use crate::db::row::DEFECT_HEADER;

const DEFAULT_AGGREGATE_ID: &str = "aggregateid";
const MAX_RETENTION: Duration = Duration::from_hours(3650 * 24);
const UNORDERED_CONFLICT: &str = "sets both `unordered` and `aggregate_id`; remove one of them";

/// Maps a table's columns to event fields. Names are case-sensitive and unquoted. The defaults are Debezium's.
///
/// To read a field from a JSON member or a constant, use [`with_source`](Self::with_source).
///
/// # Values
/// - An ID that is not a UUID is hashed into one, with `id_scope`, the table name, the aggregate and `id_salt`.
/// - JSON in a text column stays JSON. Blank text in the `headers` column means no headers.
/// - A boolean in a header is `true` or `false`, and a domain counts as its base type.
///
/// # Malformed rows
/// A malformed row becomes a rejected event that holds the input and names the field. An unusable aggregate or event
/// type is replaced by `invalid`, which a route must match. Without a usable aggregate, the event becomes a dead
/// letter.
///
/// A row over 1 GB as text, or 512 MB of `bytea`, halts capture.
///
/// # Partitions
/// Capture halts if it finds an unlogged partition, but looks only every 10 s, and only while a relay runs. Rows that a
/// table held before `ATTACH PARTITION` are not captured.
///
/// # Clean-up
/// `retention` keeps filtered and malformed rows, and those that were copied before it was set.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableMapping {
    /// The table's name as `schema.table`. For a partitioned table, name the root table. No default.
    pub name: String,
    /// The event ID column. Default `id`. A value that is not a UUID is hashed into one, and kept in the header
    /// `outbox-id`.
    pub event_id: String,
    /// The aggregate type column. Default `aggregatetype`.
    pub aggregate_type: String,
    /// The aggregate ID column. Default `aggregateid`.
    pub aggregate_id: String,
    /// The event type column. Default `type`.
    pub event_type: String,
    /// The payload column. Default `payload`. JSON is published as JSON, `bytea` and other text as bytes, and NULL as
    /// JSON `null`.
    pub payload: String,
    /// A timestamp column. Default `None`: the commit time.
    pub created_at: Option<String>,
    /// A column with a JSON object of headers. Default `None`.
    pub headers: Option<String>,
    /// A column with the content type to publish. If its value is NULL or empty, the type is inferred from the payload.
    /// Default `None`.
    pub content_type: Option<String>,
    /// Additional headers, from header name to column. NULL values are omitted. Default: none.
    pub header_columns: BTreeMap<String, String>,
    /// Marks a NULL payload with the header `outbox-null-payload: true`, for Kafka's `tombstone_header`. Default
    /// `false`.
    pub tombstone_on_null: bool,
    /// Like `tombstone_on_null`, but also marks blank text, as Debezium's outbox event router does. Default `false`.
    pub tombstone_on_empty: bool,
    /// The sources of fields, which override the columns above. Default: none.
    pub sources: BTreeMap<Field, FieldSource>,
    /// Additional headers, which override those of the same name in `header_columns`. Default: none.
    pub header_sources: BTreeMap<String, FieldSource>,
    /// Uses the row's ID as the aggregate ID, so that events are published in no particular order. Conflicts with
    /// setting an aggregate ID. Default `false`.
    pub unordered: bool,
    /// Selects the rows that become events. Default `None`: all rows.
    pub filter: Option<RowFilter>,
    /// How long a row stays in the table after it has been copied, up to 3,650 days. Default `None`: forever.
    pub retention: Option<Duration>,
    /// The columns of a unique key, by which rows are deleted after `retention`. Default: the event ID's column.
    pub retention_key: Vec<String>,
    /// The zone of creation and due times that have none, such as `America/New_York`. Required unless each of
    /// those times is a `timestamptz` or has an epoch. Default `None`.
    pub time_zone: Option<String>,
    /// Text that is hashed with IDs that are not UUIDs, so that same-named tables of two databases give different event
    /// IDs. Changing it changes those IDs. Default `None`.
    pub id_scope: Option<String>,
    /// A column that is hashed with IDs that are not UUIDs, usually the creation time. Rows that reuse serial IDs after
    /// a restore then get new event IDs. Changing it changes those IDs. Default `None`.
    pub id_salt: Option<String>,
    /// Whether the payload's column holds the number of a large object, as Hibernate's `@Lob` does. Only a cut-over can
    /// read one; capture refuses it. Default `false`.
    pub large_object: bool,
}

impl Default for TableMapping {
    fn default() -> Self {
        Self {
            name: String::new(),
            event_id: "id".to_owned(),
            aggregate_type: "aggregatetype".to_owned(),
            aggregate_id: DEFAULT_AGGREGATE_ID.to_owned(),
            event_type: "type".to_owned(),
            payload: "payload".to_owned(),
            created_at: None,
            headers: None,
            content_type: None,
            header_columns: BTreeMap::new(),
            tombstone_on_null: false,
            tombstone_on_empty: false,
            sources: BTreeMap::new(),
            header_sources: BTreeMap::new(),
            unordered: false,
            filter: None,
            retention: None,
            retention_key: Vec::new(),
            time_zone: None,
            id_scope: None,
            id_salt: None,
            large_object: false,
        }
    }
}

impl TableMapping {
    /// Returns the default mapping for `schema.table`.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), ..Self::default() }
    }

    /// Sets [`event_id`](Self::event_id).
    #[must_use]
    pub fn with_event_id(self, column: impl Into<String>) -> Self {
        self.with_source(Field::EventId, FieldSource::column(column))
    }

    /// Sets [`aggregate_type`](Self::aggregate_type).
    #[must_use]
    pub fn with_aggregate_type(self, column: impl Into<String>) -> Self {
        self.with_source(Field::AggregateType, FieldSource::column(column))
    }

    /// Sets [`aggregate_id`](Self::aggregate_id).
    #[must_use]
    pub fn with_aggregate_id(self, column: impl Into<String>) -> Self {
        self.with_source(Field::AggregateId, FieldSource::column(column))
    }

    /// Sets [`event_type`](Self::event_type).
    #[must_use]
    pub fn with_event_type(self, column: impl Into<String>) -> Self {
        self.with_source(Field::EventType, FieldSource::column(column))
    }

    /// Sets [`payload`](Self::payload).
    #[must_use]
    pub fn with_payload(self, column: impl Into<String>) -> Self {
        self.with_source(Field::Payload, FieldSource::column(column))
    }

    /// Sets [`created_at`](Self::created_at).
    #[must_use]
    pub fn with_created_at(self, column: impl Into<String>) -> Self {
        self.with_source(Field::CreatedAt, FieldSource::column(column))
    }

    /// Sets [`headers`](Self::headers).
    #[must_use]
    pub fn with_headers(self, column: impl Into<String>) -> Self {
        self.with_source(Field::Headers, FieldSource::column(column))
    }

    /// Sets [`content_type`](Self::content_type).
    #[must_use]
    pub fn with_content_type(self, column: impl Into<String>) -> Self {
        self.with_source(Field::ContentType, FieldSource::column(column))
    }

    /// Sets [`tombstone_on_null`](Self::tombstone_on_null).
    #[must_use]
    pub fn with_tombstone_on_null(mut self, tombstone_on_null: bool) -> Self {
        self.tombstone_on_null = tombstone_on_null;
        self
    }

    /// Sets [`tombstone_on_empty`](Self::tombstone_on_empty).
    #[must_use]
    pub fn with_tombstone_on_empty(mut self, tombstone_on_empty: bool) -> Self {
        self.tombstone_on_empty = tombstone_on_empty;
        self
    }

    /// Adds a header that is read from a column.
    #[must_use]
    pub fn with_header_column(mut self, header: impl Into<String>, column: impl Into<String>) -> Self {
        let header = header.into();

        // An earlier entry in `header_sources` would override the column.
        self.header_sources.remove(&header);
        self.header_columns.insert(header, column.into());
        self
    }

    /// Sets the source of a field. A plain column is stored in the struct member of that name, if there is one, and
    /// any other source in [`sources`](Self::sources).
    #[must_use]
    pub fn with_source(mut self, field: Field, source: FieldSource) -> Self {
        // An earlier entry in `sources` would override a struct member.
        self.sources.remove(&field);

        let plain_column = source.plain_column().map(str::to_owned);
        match (field, plain_column) {
            (Field::EventId, Some(column)) => self.event_id = column,
            (Field::AggregateType, Some(column)) => self.aggregate_type = column,
            (Field::AggregateId, Some(column)) => self.aggregate_id = column,
            (Field::EventType, Some(column)) => self.event_type = column,
            (Field::Payload, Some(column)) => self.payload = column,
            (Field::CreatedAt, Some(column)) => self.created_at = Some(column),
            (Field::Headers, Some(column)) => self.headers = Some(column),
            (Field::ContentType, Some(column)) => self.content_type = Some(column),
            (Field::DueAt | Field::TraceContext, _) | (_, None) => {
                self.sources.insert(field, source);
            }
        }
        self
    }

    /// Adds a header. A plain column is stored in [`header_columns`](Self::header_columns), and any other source in
    /// [`header_sources`](Self::header_sources).
    #[must_use]
    pub fn with_header_source(mut self, header: impl Into<String>, source: FieldSource) -> Self {
        if let Some(column) = source.plain_column() {
            return self.with_header_column(header, column);
        }

        // This overrides any earlier entry in `header_columns`, which can therefore stay.
        self.header_sources.insert(header.into(), source);
        self
    }

    /// Sets [`unordered`](Self::unordered).
    #[must_use]
    pub fn with_unordered(mut self, unordered: bool) -> Self {
        self.unordered = unordered;
        self
    }

    /// Sets [`filter`](Self::filter).
    #[must_use]
    pub fn with_filter(mut self, filter: RowFilter) -> Self {
        self.filter = Some(filter);
        self
    }

    /// Sets [`retention`](Self::retention).
    #[must_use]
    pub fn with_retention(mut self, retention: Duration) -> Self {
        self.retention = Some(retention);
        self
    }

    /// Sets [`retention_key`](Self::retention_key).
    #[must_use]
    pub fn with_retention_key(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.retention_key = columns.into_iter().map(Into::into).collect();
        self
    }

    /// Sets [`time_zone`](Self::time_zone).
    #[must_use]
    pub fn with_time_zone(mut self, time_zone: impl Into<String>) -> Self {
        self.time_zone = Some(time_zone.into());
        self
    }

    /// Sets [`id_scope`](Self::id_scope).
    #[must_use]
    pub fn with_id_scope(mut self, id_scope: impl Into<String>) -> Self {
        self.id_scope = Some(id_scope.into());
        self
    }

    /// Sets [`id_salt`](Self::id_salt).
    #[must_use]
    pub fn with_id_salt(mut self, column: impl Into<String>) -> Self {
        self.id_salt = Some(column.into());
        self
    }

    /// Sets [`large_object`](Self::large_object).
    #[must_use]
    pub fn with_large_object(mut self, large_object: bool) -> Self {
        self.large_object = large_object;
        self
    }

    /// Returns the source from which a field is read, or `None` for an optional field that is not mapped.
    #[must_use]
    pub fn source(&self, field: Field) -> Option<FieldSource> {
        self.source_ref(field).map(SourceRef::to_source)
    }

    /// Validates the mapping without connecting.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the table and the first invalid key.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.validate_settings().map_err(|problem| ConfigError::new("table", format!("{:?} {problem}", self.name)))
    }

    /// Returns the source of each header in `header_columns` and `header_sources`.
    pub(crate) fn all_headers(&self) -> BTreeMap<String, FieldSource> {
        self.header_refs().map(|(header, source)| (header.clone(), source.to_source())).collect()
    }

    /// Returns the columns of the unique key by which copied rows are deleted after `retention`.
    ///
    /// The result is empty in two cases:
    /// - There is no `retention`.
    /// - There is no `retention_key`, and its default, the event ID, is not a plain column.
    pub(crate) fn retention_key_columns(&self) -> Vec<&str> {
        if self.retention.is_none() {
            return Vec::new();
        }
        if !self.retention_key.is_empty() {
            return self.retention_key.iter().map(String::as_str).collect();
        }

        match self.source_ref(Field::EventId).and_then(SourceRef::plain_column) {
            Some(column) => vec![column],
            None => Vec::new(),
        }
    }

    /// Returns the columns that the mapping uses, including those of the filter and the key, without duplicates.
    pub(crate) fn columns(&self) -> Vec<&str> {
        let field_sources = Field::ALL.into_iter().filter_map(|field| self.source_ref(field));
        let header_sources = self.header_refs().map(|(_, source)| source);

        let mut columns: Vec<&str> = Vec::new();
        for source in field_sources.chain(header_sources) {
            match source {
                SourceRef::ColumnName(column) => columns.push(column),
                SourceRef::Full(source) => columns.extend(source.columns()),
            }
        }

        columns.extend(self.filter.iter().map(|filter| filter.column.as_str()));
        columns.extend(self.id_salt.as_deref());
        columns.extend(self.retention_key_columns());

        without_duplicates(columns)
    }

    /// Returns each column from which a time is read as a timestamp or as text, with its field. Only the column's type
    /// shows whether such a time has a zone.
    pub(crate) fn time_columns(&self) -> Vec<(Field, String)> {
        let mut columns = Vec::new();
        for field in [Field::CreatedAt, Field::DueAt] {
            let Some(source) = self.source(field) else { continue };
            for alternative in source.with_fallbacks() {
                if let (Some(column), None) = (&alternative.column, alternative.epoch) {
                    columns.push((field, column.clone()));
                }
            }
        }
        columns
    }

    /// Returns the name as SQL, in the form `"schema"."table"`.
    pub(crate) fn quoted_name(&self) -> String {
        self.name.splitn(2, '.').map(escape_identifier).collect::<Vec<_>>().join(".")
    }

    /// Looks up the source of a field in the two places that can hold it.
    fn source_ref(&self, field: Field) -> Option<SourceRef<'_>> {
        // An `unordered` table uses the event ID as the aggregate ID, which makes each event its own aggregate.
        let field = if self.unordered && field == Field::AggregateId { Field::EventId } else { field };

        match self.sources.get(&field) {
            Some(source) => Some(SourceRef::Full(source)),
            None => self.column_name_for(field).map(SourceRef::ColumnName),
        }
    }

    /// Returns the name and the source of each header, from the two maps that can hold it.
    fn header_refs(&self) -> impl Iterator<Item = (&String, SourceRef<'_>)> {
        let not_overridden = self
            .header_columns
            .iter()
            .filter(|(header, _)| !self.header_sources.contains_key(*header))
            .map(|(header, column)| (header, SourceRef::ColumnName(column)));
        let overrides = self.header_sources.iter().map(|(header, source)| (header, SourceRef::Full(source)));
        not_overridden.chain(overrides)
    }

    /// Returns the column that applies to a field unless `sources` overrides it.
    fn column_name_for(&self, field: Field) -> Option<&str> {
        match field {
            Field::EventId => Some(self.event_id.as_str()),
            Field::AggregateType => Some(self.aggregate_type.as_str()),
            Field::AggregateId => Some(self.aggregate_id.as_str()),
            Field::EventType => Some(self.event_type.as_str()),
            Field::Payload => Some(self.payload.as_str()),
            Field::CreatedAt => self.created_at.as_deref(),
            Field::Headers => self.headers.as_deref(),
            Field::ContentType => self.content_type.as_deref(),
            Field::DueAt | Field::TraceContext => None,
        }
    }

    /// Returns the first problem, as a phrase that follows the table's name.
    fn validate_settings(&self) -> Result<(), String> {
        self.validate_names()?;
        self.validate_sources()?;
        self.validate_time_zone()?;
        self.validate_id_scope()?;
        self.validate_unordered()?;
        self.validate_retention()
    }

    fn validate_names(&self) -> Result<(), String> {
        require(
            is_qualified_name(&self.name),
            "is not a valid `name`; write schema.table, such as \"public.outboxevent\"",
        )?;
        require(
            self.columns().into_iter().all(is_valid_identifier),
            "has a column name that is empty, longer than 63 bytes or contains a control character",
        )
    }

    fn validate_sources(&self) -> Result<(), String> {
        for (field, source) in &self.sources {
            source
                .validate(Target::Field(*field))
                .map_err(|problem| format!("has an invalid `{}`: {problem}", field.name()))?;
        }

        // The messages name the key of the configuration file, where `header_columns` holds every kind of source.
        for (header, source) in self.all_headers() {
            // Capture marks malformed rows with `DEFECT_HEADER`, so a mapping must not set it.
            let is_usable = !header.is_empty() && header != DEFECT_HEADER;
            require(is_usable, "has an empty or reserved header name in `header_columns`")?;
            source
                .validate(Target::Header)
                .map_err(|problem| format!("has an invalid {header:?} in `header_columns`: {problem}"))?;
        }

        if let Some(filter) = &self.filter {
            filter.validate().map_err(|problem| format!("has an invalid `filter`: {problem}"))?;
        }
        Ok(())
    }

    fn validate_time_zone(&self) -> Result<(), String> {
        let Some(zone) = &self.time_zone else { return Ok(()) };
        require(is_zone(zone), "has an invalid `time_zone`: write a name such as \"America/New_York\"")
    }

    fn validate_id_scope(&self) -> Result<(), String> {
        let Some(scope) = &self.id_scope else { return Ok(()) };

        let is_valid = (1..=255).contains(&scope.len()) && !scope.contains('\0');
        require(is_valid, "has an invalid `id_scope`: must be 1 to 255 bytes without NUL")
    }

    fn validate_unordered(&self) -> Result<(), String> {
        // `aggregate_id` always has a value, so it counts as set only if it differs from the default.
        let has_aggregate = self.aggregate_id != DEFAULT_AGGREGATE_ID || self.sources.contains_key(&Field::AggregateId);
        if self.unordered && has_aggregate {
            return Err(UNORDERED_CONFLICT.to_owned());
        }
        Ok(())
    }

    fn validate_retention(&self) -> Result<(), String> {
        let Some(retention) = self.retention else { return Ok(()) };
        require(retention <= MAX_RETENTION, "has an invalid `retention`: must be 0s to 3650d")?;

        let key = self.retention_key_columns();
        require(!key.is_empty(), "needs a `retention_key`, because its `event_id` is not a plain column")?;
        require(key.iter().collect::<BTreeSet<_>>().len() == key.len(), "lists a column twice in `retention_key`")
    }
}

/// The source of a field or header, as it is kept in a [`TableMapping`].
#[derive(Clone, Copy)]
enum SourceRef<'a> {
    /// The value of a struct member such as `payload`, or an entry of `header_columns`.
    ColumnName(&'a str),
    /// An entry of `sources` or `header_sources`.
    Full(&'a FieldSource),
}

impl<'a> SourceRef<'a> {
    fn to_source(self) -> FieldSource {
        match self {
            Self::ColumnName(column) => FieldSource::column(column),
            Self::Full(source) => source.clone(),
        }
    }

    /// Returns the column, if the source is a whole column and nothing else.
    fn plain_column(self) -> Option<&'a str> {
        match self {
            Self::ColumnName(column) => Some(column),
            Self::Full(source) => source.plain_column(),
        }
    }
}

fn require(is_valid: bool, problem: &str) -> Result<(), String> {
    if is_valid { Ok(()) } else { Err(problem.to_owned()) }
}

/// Keeps the first occurrence of each column.
fn without_duplicates(columns: Vec<&str>) -> Vec<&str> {
    let mut unique = Vec::with_capacity(columns.len());
    for column in columns {
        if !unique.contains(&column) {
            unique.push(column);
        }
    }
    unique
}

/// Whether `name` has the form `schema.table`.
fn is_qualified_name(name: &str) -> bool {
    let Some((schema, table)) = name.split_once('.') else { return false };
    is_valid_identifier(schema) && is_valid_identifier(table)
}

/// Whether `text` has the form of a time zone's name. Only the server knows whether the zone exists.
pub(crate) fn is_zone(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '/' | '_' | '+' | '-');
    is_valid_identifier(text) && text.starts_with(|c: char| c.is_ascii_alphabetic()) && text.chars().all(is_allowed)
}

/// The keys of a `[[capture.table]]` entry.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table mapping")]
struct ConfigEntry {
    name: String,
    event_id: Option<FieldSource>,
    aggregate_type: Option<FieldSource>,
    aggregate_id: Option<FieldSource>,
    event_type: Option<FieldSource>,
    payload: Option<FieldSource>,
    created_at: Option<FieldSource>,
    headers: Option<FieldSource>,
    content_type: Option<FieldSource>,
    due_at: Option<FieldSource>,
    trace_context: Option<FieldSource>,
    /// Holds every kind of source. A `TableMapping` divides them between its `header_columns` and `header_sources`.
    #[serde(rename = "header_columns")]
    header_entries: BTreeMap<String, FieldSource>,
    tombstone_on_null: bool,
    tombstone_on_empty: bool,
    unordered: bool,
    filter: Option<RowFilter>,
    #[serde(deserialize_with = "outbox_core::units::some_duration")]
    retention: Option<Duration>,
    retention_key: Vec<String>,
    time_zone: Option<String>,
    id_scope: Option<String>,
    id_salt: Option<String>,
    large_object: bool,
}

impl<'de> Deserialize<'de> for TableMapping {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entry = ConfigEntry::deserialize(deserializer)?;
        // `validate` checks this too, but it cannot tell an explicit `aggregate_id = "aggregateid"` from the default.
        if entry.unordered && entry.aggregate_id.is_some() {
            return Err(serde::de::Error::custom(format!("{:?} {UNORDERED_CONFLICT}", entry.name)));
        }

        let mut table = Self {
            name: entry.name,
            tombstone_on_null: entry.tombstone_on_null,
            tombstone_on_empty: entry.tombstone_on_empty,
            unordered: entry.unordered,
            filter: entry.filter,
            retention: entry.retention,
            retention_key: entry.retention_key,
            time_zone: entry.time_zone,
            id_scope: entry.id_scope,
            id_salt: entry.id_salt,
            large_object: entry.large_object,
            ..Self::default()
        };

        for (field, source) in [
            (Field::EventId, entry.event_id),
            (Field::AggregateType, entry.aggregate_type),
            (Field::AggregateId, entry.aggregate_id),
            (Field::EventType, entry.event_type),
            (Field::Payload, entry.payload),
            (Field::CreatedAt, entry.created_at),
            (Field::Headers, entry.headers),
            (Field::ContentType, entry.content_type),
            (Field::DueAt, entry.due_at),
            (Field::TraceContext, entry.trace_context),
        ] {
            if let Some(source) = source {
                table = table.with_source(field, source);
            }
        }

        for (header, source) in entry.header_entries {
            table = table.with_header_source(header, source);
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Field, FieldSource, RowFilter, TableMapping};
    use crate::wal::field::Epoch;

    fn parse(keys: &str) -> Result<TableMapping, String> {
        let json = format!(r#"{{"name": "a.b", {keys}}}"#);
        let table: TableMapping = serde_json::from_str(&json).map_err(|error| error.to_string())?;
        table.validate().map_err(|error| error.to_string())?;
        Ok(table)
    }

    #[test]
    fn column_names_are_stored_in_the_struct_fields() {
        let table = parse(r#""payload": "p", "created_at": {"column": "c"}, "header_columns": {"h": "x"}"#).unwrap();
        assert_eq!([&table.payload, table.created_at.as_ref().unwrap(), &table.header_columns["h"]], ["p", "c", "x"]);
        assert!(table.sources.is_empty() && table.header_sources.is_empty());
        let constant = table.clone().with_source(Field::Payload, FieldSource::value("1"));
        assert_eq!(constant.with_payload("p"), table);
    }

    #[test]
    fn every_kind_of_source_is_parsed() {
        let table = parse(
            r#""aggregate_type": {"value": "o"}, "unordered": true, "retention": "1h", "retention_key": ["n"],
               "event_type": {"column": "payload", "path": ["t", 0], "fallback": {"column": "t", "fallback": "u"}},
               "due_at": {"column": "at", "epoch": "seconds"}, "header_columns": {"h": {"value": "v"}},
               "filter": {"column": "f", "equals": "x"}"#,
        );
        let event_type = FieldSource::member("payload", ["t", "0"]).or(FieldSource::column("t"));
        let expected = TableMapping::new("a.b")
            .with_source(Field::AggregateType, FieldSource::value("o"))
            .with_source(Field::EventType, event_type.or(FieldSource::column("u")))
            .with_source(Field::DueAt, FieldSource::column("at").with_epoch(Epoch::Seconds))
            .with_header_source("h", FieldSource::value("v"))
            .with_unordered(true)
            .with_filter(RowFilter::new("f", ["x"]))
            .with_retention(Duration::from_hours(1))
            .with_retention_key(["n"]);
        assert_eq!(expected.columns(), ["id", "payload", "t", "u", "at", "f", "n"]);
        assert_eq!(table, Ok(expected));
    }

    #[test]
    fn invalid_mappings_are_explained() {
        let chain = format!(r#""payload": {}"a"{}"#, r#"{"column": "a", "fallback": "#.repeat(4), "}".repeat(4));
        for (keys, expected) in [
            (r#""payload": {"colum": "a"}"#, "unknown field `colum`"),
            (r#""payload": 1"#, "expected a column name"),
            (r#""payload": {}"#, "`payload`: set `column` or `value`"),
            (r#""payload": {"column": "a", "value": "b"}"#, "not both"),
            (r#""payload": {"value": "a", "path": ["b"]}"#, "need a `column`"),
            (r#""payload": {"column": "a", "path": [-1]}"#, "array index of 0 or more"),
            (r#""payload": {"column": "a", "path": [1, 2, 3, 4, 5, 6, 7, 8, 9]}"#, "at most 8 steps"),
            (r#""payload": {"column": "a", "epoch": "seconds"}"#, "only to created_at and due_at"),
            (r#""payload": {"column": "a", "fallback": ""}"#, "column name that is empty"),
            (chain.as_str(), "at most 3 fallbacks"),
            (r#""due_at": {"column": "a", "epoch": "ms"}"#, "unknown variant `ms`"),
            (r#""event_id": {"column": "a", "fallback": {"value": "b"}}"#, "the same ID"),
            (r#""event_type": {"value": ""}"#, "1 to 255 bytes"),
            (r#""header_columns": {"outbox-defect": {"value": "a"}}"#, "reserved header name"),
            (r#""unordered": true, "aggregate_id": "aggregateid""#, "both `unordered` and `aggregate_id`"),
            (r#""filter": {"column": "a", "equals": []}"#, "at least one value"),
            (r#""filter": {"column": "a", "equals": true}"#, "quote numbers and booleans"),
            (r#""time_zone": "+02:00""#, "America/New_York"),
            (r#""id_scope": """#, "`id_scope`"),
            (r#""retention": "3651d""#, "0s to 3650d"),
            (r#""retention": "0s", "event_id": {"column": "a", "path": ["b"]}"#, "needs a `retention_key`"),
            (r#""retention": "0s", "retention_key": ["a", "a"]"#, "twice"),
        ] {
            let error = parse(keys).unwrap_err();
            assert!(error.contains(expected), "{keys}: {error}");
        }
    }
}
