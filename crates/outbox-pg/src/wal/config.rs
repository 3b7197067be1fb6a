//! Capture settings.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::{ConfigError, SecretSource};
use postgres_protocol::escape::escape_identifier;

use crate::db::row::DEFECT_HEADER;

/// The maximum length of an identifier. PostgreSQL truncates longer ones (`NAMEDATALEN` - 1).
const MAX_NAME_BYTES: usize = 63;

const MIB: usize = 1024 * 1024;

/// Settings of [`Capture`](super::Capture). All relays of an outbox schema need the same slot, prefix and tables.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CaptureConfig {
    /// Name of the replication slot and of the publication: 1 to 63 of `a-z`, `0-9` and `_`. No default.
    pub slot: String,
    /// Direct connection string for a role with `REPLICATION`. Default: the database's `listen_url`, then its `url`.
    pub url: Option<SecretSource>,
    /// The maximum number of events per batch inserted into `events`, 1 to 100,000. Default 1,000.
    pub batch_size: usize,
    /// A batch is full once it reaches this size, 1 KiB to 256 MiB. Default 16 MiB.
    pub max_batch_bytes: usize,
    /// How often the position is stored while no events arrive, which lets the server remove old WAL. 100 ms to 1 h.
    /// Default 10 s.
    pub idle_checkpoint: Duration,
    /// How long a relay can be unresponsive before the server disconnects it and frees the slot for another relay. 100
    /// ms to 24 h. Default 15 s.
    pub lease: Duration,
    /// Captures `pg_logical_emit_message` calls with exactly this prefix. Default `None`: no messages.
    pub message_prefix: Option<String>,
    /// Allows capturing messages even if every database user may call `pg_logical_emit_message`, and could therefore
    /// write events. Default `false`.
    pub public_messages: bool,
    /// Tables whose inserts are captured. Default: none.
    pub tables: Vec<TableMapping>,
}

impl Default for CaptureConfig {
    fn default() -> Self {
        Self {
            slot: String::new(),
            url: None,
            batch_size: 1000,
            max_batch_bytes: 16 * MIB,
            idle_checkpoint: Duration::from_secs(10),
            lease: Duration::from_secs(15),
            message_prefix: None,
            public_messages: false,
            tables: Vec::new(),
        }
    }
}

impl CaptureConfig {
    /// Creates a default configuration with this slot name. It is valid only once a table or a message prefix is added.
    pub fn new(slot: impl Into<String>) -> Self {
        Self { slot: slot.into(), ..Self::default() }
    }

    /// Sets a fixed connection string for the replication connection.
    #[must_use]
    pub fn with_url(mut self, url: impl Into<String>) -> Self {
        let url = url.into();
        self.url = Some(SecretSource::new(move || url.clone()));
        self
    }

    /// Sets [`batch_size`](Self::batch_size).
    #[must_use]
    pub fn with_batch_size(mut self, batch_size: usize) -> Self {
        self.batch_size = batch_size;
        self
    }

    /// Sets [`max_batch_bytes`](Self::max_batch_bytes).
    #[must_use]
    pub fn with_max_batch_bytes(mut self, max_batch_bytes: usize) -> Self {
        self.max_batch_bytes = max_batch_bytes;
        self
    }

    /// Sets [`idle_checkpoint`](Self::idle_checkpoint).
    #[must_use]
    pub fn with_idle_checkpoint(mut self, idle_checkpoint: Duration) -> Self {
        self.idle_checkpoint = idle_checkpoint;
        self
    }

    /// Sets [`lease`](Self::lease).
    #[must_use]
    pub fn with_lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    /// Sets [`message_prefix`](Self::message_prefix).
    #[must_use]
    pub fn with_message_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.message_prefix = Some(prefix.into());
        self
    }

    /// Sets [`public_messages`](Self::public_messages).
    #[must_use]
    pub fn with_public_messages(mut self, public_messages: bool) -> Self {
        self.public_messages = public_messages;
        self
    }

    /// Adds a table.
    #[must_use]
    pub fn with_table(mut self, table: TableMapping) -> Self {
        self.tables.push(table);
        self
    }

    /// Validates the settings without connecting.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let require = |valid, field, problem| if valid { Ok(()) } else { Err(ConfigError::new(field, problem)) };
        let plain = self.slot.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        let up_to_hours = |hours| Duration::from_millis(100)..=Duration::from_hours(hours);
        require(plain && is_name(&self.slot), "slot", "must be 1 to 63 lowercase letters, digits or underscores")?;
        require((1..=100_000).contains(&self.batch_size), "batch_size", "must be 1 to 100,000")?;
        require((1024..=256 * MIB).contains(&self.max_batch_bytes), "max_batch_bytes", "must be 1KiB to 256MiB")?;
        require(up_to_hours(1).contains(&self.idle_checkpoint), "idle_checkpoint", "must be 100ms to 1h")?;
        require(up_to_hours(24).contains(&self.lease), "lease", "must be 100ms to 24h")?;
        let prefix = self.message_prefix.as_deref();
        require(prefix.is_none_or(is_name), "message_prefix", "must be 1 to 63 bytes without control characters")?;
        require(prefix.is_some() || !self.tables.is_empty(), "table", "is required unless message_prefix is set")?;
        for (index, table) in self.tables.iter().enumerate() {
            let invalid = |problem: &str| ConfigError::new("table", format!("{:?} {problem}", table.name));
            table.validate().map_err(invalid)?;
            if self.tables[..index].iter().any(|earlier| earlier.name == table.name) {
                return Err(invalid("is listed twice"));
            }
        }
        Ok(())
    }
}

/// Maps a table's columns to event fields. Names are case-sensitive and unquoted. The defaults are Debezium's.
#[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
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
    /// A timestamp column, read as UTC if it has no time zone. Default `None`: the commit time.
    pub created_at: Option<String>,
    /// A column with a JSON object of headers. Default `None`.
    pub headers: Option<String>,
    /// A column with the content type to publish. If its value is NULL or empty, the type is inferred from the payload.
    /// Default `None`.
    pub content_type: Option<String>,
    /// Additional headers, from header name to column. NULL values are omitted. Default: none.
    pub header_columns: BTreeMap<String, String>,
    /// Marks a NULL payload with the header `outbox-null-payload: true`, for Kafka's `tombstone_header`. Default `false`.
    pub tombstone_on_null: bool,
    /// Like `tombstone_on_null`, but also marks blank text, as Debezium's outbox event router does. Default `false`.
    pub tombstone_on_empty: bool,
}

impl Default for TableMapping {
    fn default() -> Self {
        Self {
            name: String::new(),
            event_id: "id".to_owned(),
            aggregate_type: "aggregatetype".to_owned(),
            aggregate_id: "aggregateid".to_owned(),
            event_type: "type".to_owned(),
            payload: "payload".to_owned(),
            created_at: None,
            headers: None,
            content_type: None,
            header_columns: BTreeMap::new(),
            tombstone_on_null: false,
            tombstone_on_empty: false,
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
    pub fn with_event_id(mut self, column: impl Into<String>) -> Self {
        self.event_id = column.into();
        self
    }

    /// Sets [`aggregate_type`](Self::aggregate_type).
    #[must_use]
    pub fn with_aggregate_type(mut self, column: impl Into<String>) -> Self {
        self.aggregate_type = column.into();
        self
    }

    /// Sets [`aggregate_id`](Self::aggregate_id).
    #[must_use]
    pub fn with_aggregate_id(mut self, column: impl Into<String>) -> Self {
        self.aggregate_id = column.into();
        self
    }

    /// Sets [`event_type`](Self::event_type).
    #[must_use]
    pub fn with_event_type(mut self, column: impl Into<String>) -> Self {
        self.event_type = column.into();
        self
    }

    /// Sets [`payload`](Self::payload).
    #[must_use]
    pub fn with_payload(mut self, column: impl Into<String>) -> Self {
        self.payload = column.into();
        self
    }

    /// Sets [`created_at`](Self::created_at).
    #[must_use]
    pub fn with_created_at(mut self, column: impl Into<String>) -> Self {
        self.created_at = Some(column.into());
        self
    }

    /// Sets [`headers`](Self::headers).
    #[must_use]
    pub fn with_headers(mut self, column: impl Into<String>) -> Self {
        self.headers = Some(column.into());
        self
    }

    /// Sets [`content_type`](Self::content_type).
    #[must_use]
    pub fn with_content_type(mut self, column: impl Into<String>) -> Self {
        self.content_type = Some(column.into());
        self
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
        self.header_columns.insert(header.into(), column.into());
        self
    }

    pub(super) fn columns(&self) -> impl Iterator<Item = &String> {
        let required = [&self.event_id, &self.aggregate_type, &self.aggregate_id, &self.event_type, &self.payload];
        let optional = self.created_at.iter().chain(&self.headers).chain(&self.content_type);
        required.into_iter().chain(optional).chain(self.header_columns.values())
    }

    pub(super) fn quoted_name(&self) -> String {
        self.name.splitn(2, '.').map(escape_identifier).collect::<Vec<_>>().join(".")
    }

    fn validate(&self) -> Result<(), &'static str> {
        if !self.name.split_once('.').is_some_and(|(schema, table)| is_name(schema) && is_name(table)) {
            return Err("is not a valid `name`; write schema.table, such as \"public.outboxevent\"");
        }
        if !self.columns().all(|column| is_name(column)) {
            return Err("has a column name that is empty, longer than 63 bytes or contains a control character");
        }
        if self.header_columns.keys().any(|header| header.is_empty() || header == DEFECT_HEADER) {
            return Err("has an empty or reserved header name in `header_columns`");
        }
        Ok(())
    }
}

fn is_name(text: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&text.len()) && !text.contains(char::is_control)
}
