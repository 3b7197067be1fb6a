//! Encodes events as statement parameters.

use bytes::Bytes;
use outbox_core::{Event, EventId, Headers, InvalidEvent, Payload};
use serde::de::Error as _;
use uuid::Uuid;

use crate::driver::Parameter;

/// The maximum number of events per statement: enough to make round trips rare, while the arrays that the server builds
/// from the parameters stay small.
const CHUNK_EVENTS: usize = 2000;

/// Maximum bytes per statement, because the server holds several copies of its parameters. A larger event goes alone.
const CHUNK_BYTES: usize = 8 * 1024 * 1024;

const TEXT_COLUMNS: usize = 7;

/// A validated event. Statements take its text columns as `$1` to `$7` and its binary payload as `$8`.
///
/// An empty value represents `NULL`, which SeaORM cannot bind inside an array. A content type can itself be empty, so
/// it has a one-character prefix when present.
pub(crate) struct Row {
    id: EventId,
    text: [String; TEXT_COLUMNS],
    bytes: Bytes,
}

impl Row {
    /// Validates an event, and generates its ID unless it has one.
    pub(crate) fn encode(event: &(impl Event + ?Sized)) -> Result<Self, InvalidEvent> {
        let payload = event.payload()?;
        let headers = event.headers();
        #[cfg(feature = "opentelemetry")]
        let headers = crate::trace::with_current_context(headers);

        let aggregate_type = event.aggregate_type();
        let aggregate_id = event.aggregate_id();
        let event_type = event.event_type();
        InvalidEvent::check(&aggregate_type, &aggregate_id, &event_type, &payload, &headers)?;

        let payload = PayloadColumns::encode(payload)?;
        let id = event.event_id().unwrap_or_else(|| Uuid::now_v7().into());
        let text = [
            id.to_string(),
            aggregate_type.into_owned(),
            aggregate_id.into_owned(),
            event_type.into_owned(),
            payload.json,
            payload.content_type,
            encode_headers(&headers)?,
        ];

        Ok(Self { id, text, bytes: payload.bytes })
    }

    pub(crate) const fn id(&self) -> EventId {
        self.id
    }

    /// Returns one parameter per column.
    pub(crate) fn parameters(&self) -> Vec<Parameter<'_>> {
        let text = self.text.iter().map(|value| Parameter::Text(value));
        text.chain([Parameter::Bytes(&self.bytes)]).collect()
    }

    fn size(&self) -> usize {
        self.text.iter().map(String::len).sum::<usize>() + self.bytes.len()
    }
}

/// Returns one array parameter per column.
pub(crate) fn array_per_column(rows: &[Row]) -> Vec<Parameter<'_>> {
    let mut parameters = Vec::with_capacity(TEXT_COLUMNS + 1);
    for column in 0..TEXT_COLUMNS {
        let values = rows.iter().map(|row| row.text[column].as_str()).collect();
        parameters.push(Parameter::TextArray(values));
    }

    let payloads = rows.iter().map(|row| &*row.bytes).collect();
    parameters.push(Parameter::BytesArray(payloads));
    parameters
}

/// Returns the number of leading rows that fit in one statement, at least one.
pub(crate) fn chunk_len(rows: &[Row]) -> usize {
    let mut len = 0;
    let mut bytes = 0_usize;

    for row in rows.iter().take(CHUNK_EVENTS) {
        bytes = bytes.saturating_add(row.size());
        if bytes > CHUNK_BYTES {
            break;
        }
        len += 1;
    }

    len.max(1)
}

/// The columns that hold a payload. Those that it does not use are empty.
#[derive(Default)]
struct PayloadColumns {
    json: String,
    bytes: Bytes,
    content_type: String,
}

impl PayloadColumns {
    fn encode(payload: Payload) -> Result<Self, InvalidEvent> {
        match payload {
            Payload::Json(json) => Ok(Self { json: json_text(json)?, ..Self::default() }),
            Payload::TypedJson { data, content_type, .. } => {
                Ok(Self { json: json_text(data)?, content_type: format!("={content_type}"), ..Self::default() })
            }
            Payload::Bytes { data, content_type: Some(content_type) } => {
                // The prefix keeps an empty content type from being stored as `NULL`.
                Ok(Self { bytes: data, content_type: format!("={content_type}"), ..Self::default() })
            }
            Payload::Bytes { data, content_type: None } => Ok(Self { bytes: data, ..Self::default() }),
        }
    }
}

fn json_text(json: Bytes) -> Result<String, InvalidEvent> {
    String::from_utf8(json.into()).map_err(|error| InvalidEvent::Json(serde_json::Error::custom(error)))
}

fn encode_headers(headers: &Headers) -> Result<String, InvalidEvent> {
    if headers.is_empty() {
        return Ok(String::new());
    }

    serde_json::to_string(headers).map_err(InvalidEvent::Json)
}

#[cfg(test)]
mod tests {
    use super::*;
    use outbox_core::NewEvent;

    #[test]
    fn chunks_are_bounded_in_events_and_in_bytes() {
        let row = |bytes: usize| {
            let payload = Payload::bytes(vec![0; bytes], "a/b");
            Row::encode(&NewEvent::new("a", "b", "c", payload)).unwrap()
        };
        let check = |sizes: &[usize], expected: usize| {
            let rows: Vec<Row> = sizes.iter().map(|&bytes| row(bytes)).collect();
            assert_eq!(chunk_len(&rows), expected, "{} rows", sizes.len());
        };
        check(&[1], 1);
        check(&[1; CHUNK_EVENTS + 1], CHUNK_EVENTS);
        check(&[CHUNK_BYTES + 1, 1], 1);
        check(&[1, CHUNK_BYTES, 1], 1);
        check(&[CHUNK_BYTES / 2 - 100, CHUNK_BYTES / 2 - 100, 1000], 2);
    }
}
