//! Converts table rows into events.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use uuid::Uuid;

use super::batch::{Batch, Event, Origin, hashed_id};
use super::config::TableMapping;
use super::error::{CaptureError, Result};
use super::protocol::response::Column;

const BYTEA_OID: u32 = 17;
const BOOL_OID: u32 = 16;
const JSON_OID: u32 = 114;
const JSONB_OID: u32 = 3802;

/// The header that preserves a row's original ID when it differs from the event ID.
const ID_HEADER: &str = "outbox-id";
const NULL_PAYLOAD_HEADER: &str = "outbox-null-payload";

/// Returns the OID of a built-in type whose values need special handling, or `None` for types that are used as text.
pub(super) fn converted_type(name: &str) -> Option<u32> {
    match name {
        "bytea" => Some(BYTEA_OID),
        "bool" => Some(BOOL_OID),
        "json" => Some(JSON_OID),
        "jsonb" => Some(JSONB_OID),
        _ => None,
    }
}

/// A [`TableMapping`] resolved to column indexes for one version of the table.
pub(super) struct RowMapper<'c> {
    table: &'c TableMapping,
    /// The type OID of each column.
    types: Vec<u32>,
    /// The name and index of every mapped column.
    mapped: Vec<(&'c str, usize)>,
    event_id: usize,
    names: [usize; 3],
    payload: usize,
    created_at: Option<usize>,
    headers: Option<usize>,
    content_type: Option<usize>,
    header_columns: Vec<(&'c str, usize)>,
}

impl<'c> RowMapper<'c> {
    /// Resolves the mapping against `columns`. Set `is_older` for rows that may predate an optional column, which is
    /// then read as NULL instead of causing an error.
    pub(super) fn new(table: &'c TableMapping, columns: &[Column<'_>], is_older: bool) -> Result<Self> {
        let index_of = |name: &str| columns.iter().position(|column| column.name == name);
        let find = |name: &str| {
            index_of(name).ok_or_else(|| {
                let table = &table.name;
                CaptureError::refused(format!("a row of {table} has no column {name:?}; update its capture.table"))
            })
        };
        if !is_older {
            table.columns().try_for_each(|name| find(name).map(drop))?;
        }
        let labelled = |(label, column): (&'c String, &'c String)| Some((label.as_str(), index_of(column)?));
        Ok(Self {
            table,
            types: columns.iter().map(|column| column.type_oid).collect(),
            mapped: table.columns().filter_map(|name| labelled((name, name))).collect(),
            event_id: find(&table.event_id)?,
            names: [find(&table.aggregate_type)?, find(&table.aggregate_id)?, find(&table.event_type)?],
            payload: find(&table.payload)?,
            created_at: table.created_at.as_deref().and_then(index_of),
            headers: table.headers.as_deref().and_then(index_of),
            content_type: table.content_type.as_deref().and_then(index_of),
            header_columns: table.header_columns.iter().filter_map(labelled).collect(),
        })
    }

    /// Adds the row to `batch`. A row that is not a valid event is added as an unpublishable event that records the
    /// reason.
    pub(super) fn map(&self, row: &[Option<&str>], origin: Origin, batch: &mut Batch) -> Result<()> {
        if row.len() != self.types.len() {
            return Err(CaptureError::protocol("a row does not match its relation"));
        }
        // An ID that is not a UUID is hashed together with the table name and the aggregate. Without the aggregate,
        // serial IDs from tables of the same name would collide between services that share a broker or a consumer.
        let hashed = |id: &str| {
            let [aggregate_type, aggregate_id, _] = self.names.map(|index| row[index].unwrap_or_default().as_bytes());
            hashed_id(&[self.table.name.as_bytes(), b"\0", aggregate_type, b"\0", aggregate_id, b"\0", id.as_bytes()])
        };
        let id = row[self.event_id].map(|id| Uuid::try_parse(id).unwrap_or_else(|_| hashed(id)));
        let event = Event {
            origin,
            id: id.unwrap_or_else(|| origin.event_id()),
            names: self.names.map(|index| row[index]),
            content_type: self.content_type.and_then(|index| row[index]).filter(|text| !text.is_empty()),
            created_at: self.created_at.and_then(|index| row[index]),
            ..Event::default()
        };
        if let Err(reason) = self.complete(event, row, batch) {
            let input: serde_json::Value = self.mapped.iter().map(|(name, index)| (*name, row[*index])).collect();
            batch.push_defect(&event, input.to_string().as_bytes(), &format!("row of {}: {reason}", self.table.name));
        }
        Ok(())
    }

    fn complete(&self, event: Event<'_>, row: &[Option<&str>], batch: &mut Batch) -> Result<(), String> {
        let headers = self.headers(event.id, row)?;
        let decoded;
        let mut event = Event { headers: headers.as_deref(), ..event };
        // A payload with any other content type must be stored as bytes, because the JSON column of `events` is always
        // published as application/json.
        let may_be_json = event.content_type.is_none_or(|text| text == "application/json");
        match (row[self.payload], self.types[self.payload]) {
            (None, _) => event.payload = Some("null"),
            (Some(json), JSON_OID | JSONB_OID) if may_be_json => event.payload = Some(json),
            (Some(hex), BYTEA_OID) => {
                decoded = decode_bytea(hex).ok_or("payload is not in bytea hex format")?;
                event.payload_bytes = Some(&decoded);
            }
            (Some(text), _) if may_be_json && serde_json::from_str::<IgnoredAny>(text).is_ok() => {
                event.payload = Some(text)
            }
            (Some(text), _) => {
                event.payload_bytes = Some(text.as_bytes());
                event.content_type.get_or_insert("text/plain; charset=utf-8");
            }
        }
        event.validate()?;
        batch.push(&event);
        Ok(())
    }

    /// Returns the headers as JSON. Does not allocate if there are none.
    fn headers(&self, id: Uuid, row: &[Option<&str>]) -> Result<Option<String>, String> {
        let source_id = row[self.event_id].ok_or("event_id is NULL")?;
        let stored = self.headers.and_then(|index| row[index]).filter(|json| !json.trim_ascii().is_empty());
        let stored = stored.map(|json| outbox_core::parse_headers(json.as_bytes()));
        let stored = stored.transpose().map_err(|error| error.to_string())?.unwrap_or_default();
        let mut headers = BTreeMap::new();
        headers.extend(stored.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        for &(name, index) in &self.header_columns {
            let value = match (row[index], self.types[index]) {
                (None, _) => continue,
                (Some("t"), BOOL_OID) => "true",
                (Some("f"), BOOL_OID) => "false",
                (Some(text), _) => text,
            };
            headers.insert(name, value);
        }
        if source_id != id.hyphenated().encode_lower(&mut Uuid::encode_buffer()) {
            headers.insert(ID_HEADER, source_id);
        }
        if self.is_tombstone(row[self.payload]) {
            headers.insert(NULL_PAYLOAD_HEADER, "true");
        }
        (!headers.is_empty()).then(|| serde_json::to_string(&headers)).transpose().map_err(|error| error.to_string())
    }

    fn is_tombstone(&self, payload: Option<&str>) -> bool {
        match payload {
            None => self.table.tombstone_on_null || self.table.tombstone_on_empty,
            // Match Debezium's test for a blank payload. It uses Java's `String.trim`, which removes characters up to
            // U+0020.
            Some(text) => self.table.tombstone_on_empty && text.bytes().all(|byte| byte <= b' '),
        }
    }
}

fn decode_bytea(text: &str) -> Option<Vec<u8>> {
    let (pairs, []) = text.strip_prefix("\\x")?.as_bytes().as_chunks() else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let mut bytes = Vec::with_capacity(pairs.len());
    for &[high, low] in pairs {
        bytes.push(u8::try_from(digit(high)? << 4 | digit(low)?).ok()?);
    }
    Some(bytes)
}
