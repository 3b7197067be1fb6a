//! Infers the purpose of columns from their names and types.

use super::table::{Column, Table};
use crate::wal::{Field, FieldSource};

/// Timestamps that a polling relay sets once it has published a row.
const PUBLISHED_AT: &str = "processed_at published_at sent_at dispatched_at relayed_at processed_on processed_on_utc";

/// Columns by which a polling relay may select rows instead.
const STATUS: &str = "status state processed published sent dispatched is_processed is_published is_sent";

/// Returns the names of a field's column, best first. No name belongs to two fields.
const fn synonyms(field: Field) -> &'static str {
    match field {
        Field::EventId => "event_id event_uuid message_id uuid id",
        Field::AggregateType => "aggregate_type aggregate_name entity_type stream_type resource_type topic destination",
        Field::AggregateId => {
            "aggregate_id aggregate_key entity_id stream_id resource_id partition_key message_key key"
        }
        Field::EventType => "event_type event_name message_type type name",
        Field::Payload => "payload event_payload event_data body data content message",
        Field::CreatedAt => {
            "created_at occurred_at occurred_on occurred_on_utc inserted_at created_on creation_time created timestamp"
        }
        Field::Headers => "headers metadata",
        Field::ContentType => "content_type mime_type",
        Field::DueAt => "due_at deliver_at publish_at scheduled_at scheduled_for available_at",
        Field::TraceContext => "tracing_span_context",
    }
}

/// Returns the columns with one of the space-separated `names`, in that order. Case and punctuation are ignored, so
/// `event_type` also matches `eventType`.
fn named<'t>(table: &'t Table, names: &str) -> Vec<&'t Column> {
    let normalized = |name: &str| name.replace(['_', '-', ' '], "").to_lowercase();
    let find = |name: &str| table.columns.iter().find(|column| normalized(&column.name) == normalized(name));
    names.split(' ').filter_map(find).filter(|column| !column.is_generated).collect()
}

fn is_timestamp(column: &Column) -> bool {
    matches!(column.base_type.as_str(), "timestamp" | "timestamptz")
}

fn fits(field: Field, column: &Column) -> bool {
    let (is_text, is_json) = (column.category == 'S', matches!(column.base_type.as_str(), "json" | "jsonb"));
    match field {
        Field::EventId | Field::AggregateType | Field::AggregateId | Field::EventType => !is_json,
        Field::Payload => is_text || is_json || column.base_type == "bytea",
        Field::CreatedAt | Field::DueAt => is_timestamp(column),
        Field::Headers => is_text || is_json,
        Field::ContentType | Field::TraceContext => is_text,
    }
}

/// Returns a source for each field that has a column, and notes on columns that have a field's name but not its type.
pub(super) fn sources(table: &Table, notes: &mut Vec<String>) -> Vec<(Field, FieldSource)> {
    let mut sources = Vec::new();
    for field in Field::ALL {
        let (mut columns, unfit): (Vec<&Column>, Vec<&Column>) =
            named(table, synonyms(field)).into_iter().partition(|column| fits(field, column));
        if field == Field::EventId {
            if let [key] = table.primary_key.as_slice() {
                columns.extend(table.column(key).filter(|column| !column.is_generated));
            }
            columns.sort_by_key(|column| !column.not_null);
        }
        if let Some(column) = columns.first() {
            sources.push((field, FieldSource::column(column.name.as_str())));
        } else if let Some(Column { name, base_type, category, .. }) = unfit.first().copied() {
            let hint = match (field, *category) {
                (Field::CreatedAt | Field::DueAt, 'N') => {
                    " If it counts from 1970, map it with epoch = \"seconds\", \"milliseconds\" or \"microseconds\"."
                }
                _ => "",
            };
            notes.push(format!(
                "Column {name:?} is not mapped to {} because it has type {base_type}.{hint}",
                field.name()
            ));
        }
    }
    sources
}

/// Returns the columns that hold a W3C trace context, each with its header name.
pub(super) fn trace_headers(table: &Table) -> Vec<(&'static str, &Column)> {
    let column = |header: &'static str| Some((header, named(table, header).pop()?));
    ["traceparent", "tracestate"].into_iter().filter_map(column).collect()
}

/// Returns the timestamp that is NULL until a row is published, unless another column could have that purpose.
pub(super) fn published_at(table: &Table) -> Option<&Column> {
    let candidates = named(table, PUBLISHED_AT);
    let &[column] = candidates.as_slice() else { return None };
    let starts_null = !column.not_null && column.default.is_none();
    (is_timestamp(column) && starts_null && named(table, STATUS).is_empty()).then_some(column)
}
