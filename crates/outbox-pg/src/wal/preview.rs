//! Shows the event that capture would make of a row, without writing it. `outbox-relay adopt` prints such samples.

use std::collections::BTreeMap;

use serde::Deserialize;
use uuid::Uuid;

use super::batch::Batch;
use super::error::Result;
use super::event::{Event, Origin};
use super::mapping::{MissingColumns, RowMapper};
use super::protocol::response::Column;
use super::table::TableMapping;
use crate::db::row::DEFECT_HEADER;

/// The event that a row would become. Timestamps are not parsed, so PostgreSQL may still reject one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PreviewEvent {
    /// The event ID.
    pub event_id: Uuid,
    /// The aggregate type.
    pub aggregate_type: String,
    /// The aggregate ID.
    pub aggregate_id: String,
    /// The event type.
    pub event_type: String,
    /// The payload. For a malformed row, a JSON object with the text of the mapped columns.
    pub payload: Vec<u8>,
    /// The content type that would be published.
    pub content_type: String,
    /// The headers. Empty for a malformed row.
    pub headers: BTreeMap<String, String>,
    /// The text of the creation time, or `None` for the commit time.
    pub created_at: Option<String>,
    /// The text of the due time, if the row has one.
    pub due_at: Option<String>,
    /// Why the row does not fit the mapping and would be rejected.
    pub defect: Option<String>,
}

impl PreviewEvent {
    fn of(event: &Event<'_>) -> Self {
        // A row that does not fit the mapping becomes a defect, an unpublishable event with the reason in a special
        // header. Separate that header from the ordinary ones.
        let stored: BTreeMap<String, Header> =
            event.headers.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
        let mut headers = BTreeMap::new();
        let mut defect = None;
        for (name, header) in stored {
            match header {
                Header::Text(text) => {
                    headers.insert(name, text);
                }
                Header::Defect { reason } if name == DEFECT_HEADER => defect = Some(reason),
                Header::Defect { .. } => {}
            }
        }

        let inferred_type = if event.payload.is_some() { "application/json" } else { "application/octet-stream" };
        Self {
            event_id: event.id,
            aggregate_type: event.aggregate_type.unwrap_or_default().to_owned(),
            aggregate_id: event.aggregate_id.unwrap_or_default().to_owned(),
            event_type: event.event_type.unwrap_or_default().to_owned(),
            payload: event.payload.map(str::as_bytes).or(event.payload_bytes).unwrap_or_default().to_vec(),
            content_type: event.content_type.unwrap_or(inferred_type).to_owned(),
            headers,
            created_at: event.created_at.map(str::to_owned),
            due_at: event.due_at.map(str::to_owned),
            defect,
        }
    }
}

/// Maps a row as capture does. `columns` has the name and base type OID of each value of `row`. Returns `None` if the
/// filter excludes the row, and an error if a mapped column is missing.
pub(crate) fn preview(
    table: &TableMapping,
    columns: &[(&str, u32)],
    row: &[Option<&str>],
) -> Result<Option<PreviewEvent>> {
    let columns: Vec<_> = columns.iter().map(|&(name, type_oid)| Column { name, type_oid }).collect();
    let mapper = RowMapper::new(table, &columns, MissingColumns::Refuse)?;

    let mut batch = Batch::default();
    mapper.push_row(row, Origin::default(), &mut batch)?;
    if batch.is_empty() {
        return Ok(None);
    }
    Ok(Some(PreviewEvent::of(&batch.get(0))))
}

/// A value in the headers that [`RowMapper`] writes.
#[derive(Deserialize)]
#[serde(untagged)]
enum Header {
    Text(String),
    Defect { reason: String },
}

#[cfg(test)]
mod tests {
    use super::{PreviewEvent, TableMapping, preview};
    use crate::wal::field::{Epoch, Field, FieldSource, RowFilter};

    fn table() -> TableMapping {
        let table = TableMapping::new("a.b").with_unordered(true).with_payload("body").with_event_type("id");
        table.with_source(Field::AggregateType, FieldSource::value("order"))
    }

    fn event(table: &TableMapping, body: Option<&str>) -> Option<PreviewEvent> {
        // The `bytea` value is `{"k":"v"}`.
        let row = [Some("7"), body, Some("t"), Some(r"\x7b226b223a2276227d")];
        preview(table, &[("id", 23), ("body", 25), ("flag", 16), ("bytes", 17)], &row).unwrap()
    }

    #[test]
    fn fallback_replaces_a_null_empty_missing_or_unreadable_value() {
        let source = FieldSource::member("body", ["k"]).or(FieldSource::member("bytes", ["k"]));
        let table = table().with_source(Field::EventType, source);
        for body in [None, Some(""), Some("text"), Some("{}"), Some(r#"{"k":null}"#), Some(r#"{"k":""}"#)] {
            assert_eq!(event(&table, body).unwrap().event_type, "v", "{body:?}");
        }
        let event = event(&table, Some(r#"{"k":1}"#)).unwrap();
        assert_eq!([event.aggregate_type, event.aggregate_id, event.event_type], ["order", "7", "1"]);
        assert_eq!(event.content_type, "application/json");
    }

    #[test]
    fn defect_names_the_field() {
        let member = FieldSource::member("body", ["k"]);
        for (table, body, reason) in [
            (table().with_source(Field::EventId, member.clone()), r#"{"k":null}"#, "event_id is NULL"),
            (table().with_source(Field::EventType, member.clone()), r#"{"k":""}"#, "event_type must be"),
            (table().with_source(Field::EventType, member.clone()), "{}", "event_type has a path that"),
            (table().with_source(Field::Payload, member.clone()), "{}", "payload has a path that"),
            (table().with_source(Field::ContentType, member.clone()), "text", "content_type has a path, but"),
            (table().with_header_source("h", member.clone()), "text", "header_columns.h has a path, but"),
            (table().with_source(Field::DueAt, member.with_epoch(Epoch::Seconds)), r#"{"k":-1}"#, "due_at is not"),
        ] {
            let defect = event(&table, Some(body)).unwrap().defect.unwrap();
            assert!(defect.starts_with(&format!("row of a.b: {reason}")), "{defect}");
        }
    }

    #[test]
    fn later_header_sources_take_precedence() {
        let table = table()
            .with_source(Field::Headers, FieldSource::value(r#"{"a":"1","b":"1","c":"1"}"#))
            .with_source(Field::TraceContext, FieldSource::value("b=2\nc=2\noutbox-id=2"))
            .with_header_source("a", FieldSource::member("body", ["missing"]))
            .with_header_column("c", "flag");
        let headers = serde_json::to_string(&event(&table, Some("{}")).unwrap().headers).unwrap();
        assert_eq!(headers, r#"{"a":"1","b":"2","c":"true","outbox-id":"7"}"#);
    }

    #[test]
    fn bytea_is_read_as_text_but_hashed_and_also_filtered_in_hex_format() {
        const HEX: &str = r"\x7b226b223a2276227d";
        const TEXT: &str = r#"{"k":"v"}"#;
        let with_type = |source| table().with_source(Field::AggregateType, source);

        let decoded = event(&with_type(FieldSource::column("bytes")), None).unwrap();
        assert_eq!(decoded.aggregate_type, TEXT);
        assert_eq!(decoded.event_id, event(&with_type(FieldSource::value(HEX)), None).unwrap().event_id);

        for expected in [HEX, TEXT] {
            assert!(event(&table().with_filter(RowFilter::new("bytes", [expected])), None).is_some(), "{expected}");
        }
    }

    #[test]
    fn filter_matches_only_the_exact_text() {
        assert!(event(&table().with_filter(RowFilter::new("flag", ["true"])), None).is_some());
        let table = table().with_filter(RowFilter::new("body", ["a", "1"]).with_path(["0"]));
        for (body, is_selected) in [(Some("[1]"), true), (Some(r#"["A"]"#), false), (Some("a"), false), (None, false)] {
            assert_eq!(event(&table, body).is_some(), is_selected, "{body:?}");
        }
    }
}
