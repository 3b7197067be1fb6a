//! Encodes captured events in the text format of `COPY`, which costs PostgreSQL half as much per row as an `INSERT`.

use std::time::{Duration, UNIX_EPOCH};

use outbox_core::rfc3339_micros;
use uuid::Uuid;

use super::event::Event;
use crate::db::row::SECONDS_1970_TO_2000;

/// The smallest batch that is written with `COPY`. For a smaller one, its two extra round trips cost more than it
/// saves.
pub(super) const MIN_EVENTS: usize = 200;

/// The space to reserve per row for the event ID, the commit time and the delimiters.
pub(super) const ROW_OVERHEAD_BYTES: usize = 80;

const NULL: &str = r"\N";

/// Appends one row with the columns of `copy.sql`.
pub(super) fn encode(event: &Event<'_>, data: &mut String) {
    let Event { aggregate_type, aggregate_id, event_type, payload, content_type, headers, .. } = *event;
    for text in [aggregate_type, aggregate_id, event_type, payload, content_type, headers] {
        push_text(data, text);
    }

    match event.created_at {
        Some(text) => push_text(data, Some(text)),
        None => push_text(data, Some(&format_commit_time(event.origin.commit_time))),
    }
    push_bytea(data, event.payload_bytes);

    data.push_str(event.id.hyphenated().encode_lower(&mut Uuid::encode_buffer()));
    data.push('\n');
}

/// Formats a time in microseconds since 2000-01-01 UTC.
fn format_commit_time(micros: i64) -> String {
    let since_2000 = Duration::from_micros(micros.try_into().unwrap_or(0));
    rfc3339_micros(UNIX_EPOCH + Duration::from_secs(SECONDS_1970_TO_2000) + since_2000)
}

/// Appends a `bytea` column and its delimiter.
fn push_bytea(data: &mut String, bytes: Option<&[u8]>) {
    match bytes {
        Some(bytes) => {
            data.push_str(r"\\x");
            data.push_str(&hex::encode(bytes));
        }
        None => data.push_str(NULL),
    }
    data.push('\t');
}

/// Appends a text column and its delimiter.
fn push_text(data: &mut String, text: Option<&str>) {
    let Some(mut rest) = text else {
        data.extend([NULL, "\t"]);
        return;
    };

    while let Some(at) = rest.bytes().position(|byte| matches!(byte, b'\\' | b'\t' | b'\n' | b'\r')) {
        data.push_str(&rest[..at]);
        data.push_str(match rest.as_bytes()[at] {
            b'\t' => r"\t",
            b'\n' => r"\n",
            b'\r' => r"\r",
            _ => r"\\",
        });
        rest = &rest[at + 1..];
    }

    data.extend([rest, "\t"]);
}
