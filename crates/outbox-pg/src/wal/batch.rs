//! Captured events that wait to be inserted into `events` together.
//!
//! To avoid allocations for each event, a [`Batch`] appends all values to two reusable buffers, one for text and one
//! for bytes. An [`Entry`] holds the byte ranges of one event's values, and [`Batch::get`] turns it back into an event.
//!
//! A defect holds the malformed input as its payload, and the reason in a header.

use std::ops::Range;

use outbox_core::unstable::INVALID_NAME;
use serde_json::json;
use sqlx::Postgres;
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use uuid::Uuid;

use super::config::CaptureConfig;
use super::event::{Event, Origin, RowKey, is_valid_name};
use super::position::Position;
use crate::db::row::DEFECT_HEADER;

/// The maximum capacity that each buffer keeps when the batch is cleared for reuse.
const RETAINED_BYTES: usize = 1024 * 1024;

/// The byte range of a value in one of the batch's buffers, or `None` for NULL.
type NullableRange = Option<Range<usize>>;

/// Events in stream order, which are inserted together.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Batch {
    entries: Vec<Entry>,
    text: String,
    binary: Vec<u8>,
}

impl Batch {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn size_in_bytes(&self) -> usize {
        self.text.len() + self.binary.len()
    }

    /// Returns the part of the size that is binary payloads.
    pub(super) fn binary_size_in_bytes(&self) -> usize {
        self.binary.len()
    }

    pub(super) fn is_full(&self, config: &CaptureConfig) -> bool {
        self.len() >= config.batch_size || self.size_in_bytes() >= config.max_batch_bytes
    }

    /// Counts the defects in `range`.
    pub(super) fn count_defects(&self, range: Range<usize>) -> usize {
        self.entries[range].iter().filter(|entry| entry.is_defect).count()
    }

    /// Returns the stream position that is reached with the last event in `range`, which must not be empty.
    pub(super) fn position_after(&self, range: &Range<usize>) -> Position {
        self.entries[range.end - 1].origin.position
    }

    /// Whether an event has a due time. Only `insert.sql` can store such a batch, not `COPY`.
    pub(super) fn has_due_times(&self) -> bool {
        self.entries.iter().any(|entry| entry.due_at.is_some())
    }

    /// Iterates over the keys by which the source rows in `range` can be deleted from their tables later. A defect has
    /// no key, so its row is kept.
    pub(super) fn keys_of_deletable_rows(&self, range: Range<usize>) -> impl Iterator<Item = RowKey<'_>> {
        self.entries[range].iter().filter_map(|entry| self.key(entry))
    }

    /// Iterates over the ID of the transaction that wrote each event.
    pub(super) fn xids(&self) -> impl Iterator<Item = u32> {
        self.entries.iter().map(|entry| entry.origin.xid)
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.text.clear();
        self.text.shrink_to(RETAINED_BYTES);
        self.binary.clear();
        self.binary.shrink_to(RETAINED_BYTES);
    }

    pub(super) fn push(&mut self, event: &Event<'_>) {
        let entry = self.copy_to_buffers(event);
        self.entries.push(entry);
    }

    /// Adds a defect in place of `event`, with the malformed `input` as its payload. It keeps the event's aggregate and
    /// type where they are valid, so routing and ordering still apply.
    pub(super) fn push_defect(&mut self, event: &Event<'_>, input: &[u8], reason: &str) {
        let headers = json!({ DEFECT_HEADER: { "reason": reason } }).to_string();
        let defect = Event {
            origin: event.origin,
            id: event.id,
            aggregate_type: Some(valid_name_or_placeholder(event.aggregate_type)),
            aggregate_id: Some(valid_name_or_placeholder(event.aggregate_id)),
            event_type: Some(valid_name_or_placeholder(event.event_type)),
            payload_bytes: Some(input),
            headers: Some(&headers),
            ..Event::default()
        };

        let entry = self.copy_to_buffers(&defect);
        self.entries.push(Entry { is_defect: true, ..entry });
    }

    /// Replaces an event that PostgreSQL refused to insert with a defect. `reason` is the server's message.
    pub(super) fn replace_with_defect(&mut self, index: usize, reason: &str) {
        let event = self.get(index);

        // The server's message for an invalid timestamp does not name the field, so add that.
        let reason = match event.timestamp_field_quoted_in(reason) {
            Some(field) => format!("{field} is not a timestamp: {reason}"),
            None => reason.to_owned(),
        };

        // `event` borrows this batch's buffers, which therefore cannot grow yet. Build the defect in another batch, and
        // copy it from there.
        let mut scratch = Self::default();
        scratch.push_defect(&event, event.dump().as_bytes(), &reason);

        let entry = self.copy_to_buffers(&scratch.get(0));
        self.entries[index] = Entry { is_defect: true, ..entry };
    }

    /// Copies the event's values into the buffers, and returns an entry that refers to them.
    fn copy_to_buffers(&mut self, event: &Event<'_>) -> Entry {
        Entry {
            origin: event.origin,
            id: event.id,
            aggregate_type: self.append_text(event.aggregate_type),
            aggregate_id: self.append_text(event.aggregate_id),
            event_type: self.append_text(event.event_type),
            payload: self.append_text(event.payload),
            content_type: self.append_text(event.content_type),
            headers: self.append_text(event.headers),
            created_at: self.append_text(event.created_at),
            due_at: self.append_text(event.due_at),
            key_table: self.append_text(event.key.map(|key| key.table)),
            key_json: self.append_text(event.key.map(|key| key.json)),
            payload_bytes: self.append_binary(event.payload_bytes),
            is_defect: false,
        }
    }

    fn append_text(&mut self, text: Option<&str>) -> NullableRange {
        let text = text?;
        let start = self.text.len();
        self.text.push_str(text);
        Some(start..self.text.len())
    }

    fn append_binary(&mut self, bytes: Option<&[u8]>) -> NullableRange {
        let bytes = bytes?;
        let start = self.binary.len();
        self.binary.extend_from_slice(bytes);
        Some(start..self.binary.len())
    }

    pub(super) fn get(&self, index: usize) -> Event<'_> {
        let entry = &self.entries[index];

        Event {
            origin: entry.origin,
            id: entry.id,
            aggregate_type: self.text(&entry.aggregate_type),
            aggregate_id: self.text(&entry.aggregate_id),
            event_type: self.text(&entry.event_type),
            payload: self.text(&entry.payload),
            payload_bytes: self.binary(&entry.payload_bytes),
            content_type: self.text(&entry.content_type),
            headers: self.text(&entry.headers),
            created_at: self.text(&entry.created_at),
            due_at: self.text(&entry.due_at),
            key: self.key(entry),
        }
    }

    /// Binds the events in `range` as the first eleven parameters of `insert.sql`, which are one array for each column.
    pub(super) fn bind_columns<'q>(
        &self,
        query: Query<'q, Postgres, PgArguments>,
        range: Range<usize>,
    ) -> Query<'q, Postgres, PgArguments> {
        let entries = &self.entries[range];

        query
            .bind(column(entries, |entry| self.text(&entry.aggregate_type)))
            .bind(column(entries, |entry| self.text(&entry.aggregate_id)))
            .bind(column(entries, |entry| self.text(&entry.event_type)))
            .bind(column(entries, |entry| self.text(&entry.payload)))
            .bind(column(entries, |entry| self.text(&entry.content_type)))
            .bind(column(entries, |entry| self.text(&entry.headers)))
            .bind(column(entries, |entry| self.text(&entry.created_at)))
            .bind(column(entries, |entry| self.binary(&entry.payload_bytes)))
            .bind(column(entries, |entry| entry.id))
            .bind(column(entries, |entry| entry.origin.commit_time)) // the default for `created_at`
            .bind(column(entries, |entry| self.text(&entry.due_at)))
    }

    fn key(&self, entry: &Entry) -> Option<RowKey<'_>> {
        Some(RowKey { table: self.text(&entry.key_table)?, json: self.text(&entry.key_json)? })
    }

    fn text(&self, range: &NullableRange) -> Option<&str> {
        range.clone().map(|range| &self.text[range])
    }

    fn binary(&self, range: &NullableRange) -> Option<&[u8]> {
        range.clone().map(|range| &self.binary[range])
    }
}

/// Collects one value from each entry.
fn column<T>(entries: &[Entry], value_of: impl Fn(&Entry) -> T) -> Vec<T> {
    entries.iter().map(value_of).collect()
}

fn valid_name_or_placeholder(name: Option<&str>) -> &str {
    match name {
        Some(name) if is_valid_name(name) => name,
        _ => INVALID_NAME,
    }
}

/// An [`Event`] whose values lie in the batch's buffers.
#[derive(Debug, PartialEq, Eq)]
struct Entry {
    origin: Origin,
    id: Uuid,
    aggregate_type: NullableRange,
    aggregate_id: NullableRange,
    event_type: NullableRange,
    payload: NullableRange,
    /// The only range that refers to the binary buffer.
    payload_bytes: NullableRange,
    content_type: NullableRange,
    headers: NullableRange,
    created_at: NullableRange,
    due_at: NullableRange,
    /// The two parts of the source row's `RowKey`.
    key_table: NullableRange,
    key_json: NullableRange,
    is_defect: bool,
}
