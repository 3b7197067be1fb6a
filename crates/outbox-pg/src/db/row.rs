//! Decodes rows of `events` into [`Claimed`]: an event, with the state that the relay needs to deliver it.
//!
//! Any client can insert a row, so it may be invalid. An error would fail the whole read and block the other rows. An
//! invalid row is instead returned with a defect, and is blocked without being sent.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use outbox_core::unstable::UNDECODABLE;
use outbox_core::{Claimed, Envelope, EventId, Headers, NewEvent, Payload, RetryWait, Retrying};
use sqlx::postgres::PgRow;
use sqlx::{Row as _, ValueRef as _};

/// The offset between the Unix epoch and 2000-01-01, from which PostgreSQL counts its timestamps.
pub(crate) const SECONDS_1970_TO_2000: u64 = 946_684_800;

/// The header that marks a row as unpublishable, even if an operator retries its dead letter. Change data capture sets
/// it to `{"reason": "…"}` for malformed input.
pub(crate) const DEFECT_HEADER: &str = "outbox-defect";

/// Caps the delay until a retry, which an operator may have set to `infinity`. The relay rereads the retry state long
/// before the cap is reached.
const MAX_DUE_IN: Duration = Duration::from_secs(365 * 24 * 3600);

/// Column positions in the results of `read_forward.sql`, `read_forward_sized.sql` and `read_keys.sql`. Using positions
/// avoids a lookup by name for every row.
mod column {
    pub(super) const ID: usize = 0;
    pub(super) const EVENT_ID: usize = 1;
    pub(super) const AGGREGATE_TYPE: usize = 2;
    pub(super) const AGGREGATE_ID: usize = 3;
    pub(super) const EVENT_TYPE: usize = 4;
    pub(super) const PAYLOAD: usize = 5;
    pub(super) const PAYLOAD_BYTES: usize = 6;
    pub(super) const CONTENT_TYPE: usize = 7;
    pub(super) const HEADERS: usize = 8;
    pub(super) const CREATED_AT: usize = 9;
    pub(super) const BUCKET: usize = 10;
    pub(super) const ORDERING_KEY: usize = 11;
    /// The first of the five columns of the retry state.
    pub(super) const ATTEMPTS: usize = 12;
    /// The statements call this column `page`.
    pub(super) const FIT: usize = 17;
}

/// Decodes a row of one of the read statements. The row must not be [`Fit::Exceeds`].
pub(crate) fn decode_event(row: &PgRow) -> Result<Claimed, sqlx::Error> {
    let mut decoder = Decoder { row, defects: Vec::new() };

    // These three columns are NOT NULL, so the default is never used.
    let aggregate_type = decoder.text(column::AGGREGATE_TYPE, "aggregate_type")?.unwrap_or_default();
    let aggregate_id = decoder.text(column::AGGREGATE_ID, "aggregate_id")?.unwrap_or_default();
    let event_type = decoder.text(column::EVENT_TYPE, "event_type")?.unwrap_or_default();

    let payload = decoder.payload()?;
    let headers = decoder.headers()?;
    let created_at = decoder.created_at()?;

    let bucket: i16 = row.try_get(column::BUCKET)?;
    let ordering_key: i64 = row.try_get(column::ORDERING_KEY)?; // a hash of the aggregate's type and ID
    let id: i64 = row.try_get(column::ID)?;
    let event_id: EventId = row.try_get(column::EVENT_ID)?;

    let event = NewEvent::new(aggregate_type, aggregate_id, event_type, payload);
    let envelope = Envelope::new(id, event_id, event).with_headers(headers).with_created_at(created_at);
    if let Some(header) = envelope.headers.get(DEFECT_HEADER)
        && !is_waiting_message(&envelope)
    {
        decoder.defects.push(defect_reason(header));
    }

    Ok(Claimed {
        envelope,
        key: ordering_key.cast_unsigned(),
        bucket: u16::try_from(bucket).unwrap_or_default(), // the generated column is always in 0..=63
        retrying: decode_retrying(row, column::ATTEMPTS)?,
        defect: decoder.into_defect(),
    })
}

/// Whether an event stands for an undecodable message of a known aggregate. Its consumer decodes it for each attempt,
/// so it has no defect.
pub(crate) fn is_waiting_message(event: &Envelope) -> bool {
    event.event_type == UNDECODABLE && event.aggregate_type != UNDECODABLE && event.headers.contains_key(DEFECT_HEADER)
}

/// Whether a returned row fits into the byte limit of its read. The statement computes this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fit {
    /// The row would exceed the limit. It has no payload and only signals that more rows exist.
    Exceeds,
    /// The row fits.
    Within,
    /// The row fits and reaches the limit, so any later rows were omitted.
    Last,
}

pub(crate) fn decode_fit(row: &PgRow) -> Result<Fit, sqlx::Error> {
    // The header of `read_forward_sized.sql` defines these codes. The only other one is 2.
    const EXCEEDS: i32 = 0;
    const WITHIN: i32 = 1;

    Ok(match row.try_get::<i32, _>(column::FIT)? {
        EXCEEDS => Fit::Exceeds,
        WITHIN => Fit::Within,
        _ => Fit::Last,
    })
}

/// Decodes an event's retry state from five consecutive columns: `attempts`, `crashes`, `blocked`, `last_error_kind` and
/// `due_in`. Returns `None` if the event has no row in `retries`.
pub(crate) fn decode_retrying(row: &PgRow, first: usize) -> Result<Option<Retrying>, sqlx::Error> {
    let Some(attempts) = row.try_get::<Option<i32>, _>(first)? else { return Ok(None) };

    let crashes: i32 = row.try_get(first + 1)?;
    let blocked: bool = row.try_get(first + 2)?;
    let kind = decode_bytes(row, first + 3)?.unwrap_or_default();
    let wait = RetryWait::of(&String::from_utf8_lossy(&kind), blocked);
    let due_in: Option<f64> = row.try_get(first + 4)?;

    let due_in = match due_in {
        Some(seconds) if seconds > 0.0 => Duration::try_from_secs_f64(seconds).unwrap_or(MAX_DUE_IN).min(MAX_DUE_IN),
        _ => Duration::ZERO,
    };

    // CHECK constraints exclude negative counts.
    let attempts = u32::try_from(attempts).unwrap_or(0);
    let crashes = u32::try_from(crashes).unwrap_or(0);
    Ok(Some(Retrying { attempts, crashes, blocked, due_in, wait }))
}

/// Decodes the columns that can hold invalid values. Each such value is recorded as a defect, and replaced.
struct Decoder<'a> {
    row: &'a PgRow,
    defects: Vec<String>,
}

impl Decoder<'_> {
    fn text(&mut self, column: usize, name: &str) -> Result<Option<String>, sqlx::Error> {
        let Some(bytes) = decode_bytes(self.row, column)? else { return Ok(None) };

        match String::from_utf8(bytes) {
            Ok(text) => Ok(Some(text)),
            Err(error) => {
                self.defects.push(format!("{name} is not valid UTF-8"));
                Ok(Some(String::from_utf8_lossy(error.as_bytes()).into_owned()))
            }
        }
    }

    fn payload(&mut self) -> Result<Payload, sqlx::Error> {
        let content_type = self.text(column::CONTENT_TYPE, "content_type")?;
        let json = decode_bytes(self.row, column::PAYLOAD)?;
        let bytes: Option<Vec<u8>> = self.row.try_get(column::PAYLOAD_BYTES)?;

        match (json, bytes) {
            (Some(json), None) => Ok(Payload::typed_json(json, content_type.unwrap_or_default())),
            (None, Some(data)) => Ok(Payload::Bytes { data: data.into(), content_type }),
            _ => {
                self.defects.push("exactly one of payload and payload_bytes must be set".to_owned());
                Ok(Payload::Json(Bytes::new()))
            }
        }
    }

    fn headers(&mut self) -> Result<Headers, sqlx::Error> {
        let Some(json) = decode_bytes(self.row, column::HEADERS)? else { return Ok(Headers::new()) };

        match outbox_core::parse_headers(&json) {
            Ok(headers) => Ok(Headers::from_iter(headers)),
            Err(error) => {
                self.defects.push(error.to_string());
                Ok(Headers::new())
            }
        }
    }

    fn created_at(&mut self) -> Result<SystemTime, sqlx::Error> {
        let Some(time) = decode_timestamp(self.row, column::CREATED_AT)? else {
            self.defects.push("created_at is not a finite time".to_owned());
            return Ok(UNIX_EPOCH);
        };
        Ok(time)
    }

    /// Describes all defects, or returns `None` for a valid row.
    fn into_defect(self) -> Option<String> {
        if self.defects.is_empty() { None } else { Some(self.defects.join("; ")) }
    }
}

/// Returns the reason in the value of [`DEFECT_HEADER`]. A value without one was not written by change data capture,
/// but by a producer that has used the reserved name.
fn defect_reason(header: &str) -> String {
    let value: serde_json::Value = serde_json::from_str(header).unwrap_or_default();
    match value.get("reason").and_then(serde_json::Value::as_str) {
        Some(reason) => reason.to_owned(),
        None => format!("the header {DEFECT_HEADER} is reserved"),
    }
}

/// Returns the bytes of a `text` or `json` value, which are the same in the text and binary wire formats.
fn decode_bytes(row: &PgRow, column: usize) -> Result<Option<Vec<u8>>, sqlx::Error> {
    let value = row.try_get_raw(column)?;
    if value.is_null() {
        return Ok(None);
    }

    value.as_bytes().map(|bytes| Some(bytes.to_vec())).map_err(sqlx::Error::Decode)
}

/// Decodes a binary `timestamptz`: microseconds since 2000, with `i64::MIN` and `i64::MAX` for the infinities. Returns
/// `None` if it is NULL, infinite or outside the range of `SystemTime`.
///
/// Date libraries are avoided because they panic on some values in PostgreSQL's range.
fn decode_timestamp(row: &PgRow, column: usize) -> Result<Option<SystemTime>, sqlx::Error> {
    // The type check is skipped, because it would refuse to read a timestamp as bytes.
    let micros = row.try_get_unchecked::<Option<[u8; 8]>, _>(column)?.map(i64::from_be_bytes);
    Ok(micros.and_then(system_time))
}

fn system_time(micros: i64) -> Option<SystemTime> {
    if micros == i64::MAX || micros == i64::MIN {
        return None;
    }

    let epoch = UNIX_EPOCH + Duration::from_secs(SECONDS_1970_TO_2000);
    let distance = Duration::from_micros(micros.unsigned_abs());
    if micros < 0 { epoch.checked_sub(distance) } else { epoch.checked_add(distance) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outbox_core::rfc3339_micros;

    #[test]
    fn timestamps_decode_across_the_postgres_range() {
        let check = |micros, text: Option<&str>| assert_eq!(system_time(micros).map(rfc3339_micros).as_deref(), text);
        check(0, Some("2000-01-01T00:00:00.000000Z"));
        check(-1, Some("1999-12-31T23:59:59.999999Z"));
        check(9_223_371_331_199_999_999, Some("+294276-12-31T23:59:59.999999Z"));
        check(-211_813_488_000_000_000, Some("-4713-11-24T00:00:00.000000Z"));
        check(i64::MAX, None);
        check(i64::MIN, None);
    }
}
