//! The rows of the admin listings, such as dead letters. Their JSON is the output of both the API and `--output json`.
//!
//! The doc comments on the `ToSchema` types become the API's reference, so notes for maintainers are plain comments.
//! The `From` impls at the end of the file convert the rows that `outbox_pg` returns.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use outbox_core::{EventId, rfc3339_micros};
use outbox_pg::{audit, blocked, dead_letters, retries, scheduled, status};
use serde::Serialize;
use utoipa::ToSchema;

pub(crate) use super::status::{Count, Owner, Status};

/// The event type under which a consumer stores a message that it could not decode.
const UNDECODABLE_EVENT_TYPE: &str = "undecodable";

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Items<T> {
    pub(crate) items: Vec<T>,
    /// Says what the list leaves out. A list of dead letters has it if blocked events match the filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

impl<T> Items<T> {
    pub(crate) const fn new(items: Vec<T>) -> Self {
        Self { items, warning: None }
    }
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct EventSummary {
    /// Sequence number, used as the pagination cursor.
    pub(crate) id: i64,
    #[schema(value_type = Uuid)]
    pub(crate) event_id: EventId,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) event_type: String,
}

// A failed event that waits for a retry.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WaitingEvent {
    #[serde(flatten)]
    pub(crate) event: EventSummary,
    pub(crate) attempts: u32,
    // How many crashes of a relay are blamed on this event.
    pub(crate) crashes: u32,
    /// Kind of the last error.
    pub(crate) kind: String,
    pub(crate) error: String,
    /// Time until the next attempt; null if postponed indefinitely.
    #[schema(required)]
    pub(crate) due_in_seconds: Option<f64>,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct BlockedEvent {
    #[serde(flatten)]
    pub(crate) event: EventSummary,
    pub(crate) attempts: u32,
    // How many crashes of a relay are blamed on this event.
    pub(crate) crashes: u32,
    /// Kind of the last error.
    pub(crate) kind: String,
    pub(crate) error: String,
    pub(crate) blocked_seconds: f64,
    /// Time until the next automatic attempt; null if the event waits for an operator.
    #[schema(required)]
    pub(crate) due_in_seconds: Option<f64>,
    /// The events that wait behind this one. It is a lower bound in a backlog of over 100,000 events.
    pub(crate) events_behind: Count,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ScheduledEvent {
    #[serde(flatten)]
    pub(crate) event: EventSummary,
    #[schema(format = DateTime)]
    pub(crate) due_at: String,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct DeadLetter {
    #[serde(flatten)]
    pub(crate) event: EventSummary,
    pub(crate) attempts: u32,
    /// Kind of the final error.
    pub(crate) kind: String,
    // The text of the final error.
    pub(crate) reason: String,
    pub(crate) dead_seconds: f64,
}

// The dead letters, grouped by their final error.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Reasons {
    /// The 100 most frequent errors.
    pub(crate) items: Vec<Reason>,
    /// All matching dead letters, counted up to 200,000.
    pub(crate) total: Count,
    /// Present if blocked events match the filter. They are not dead letters, so they are not counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

// One group of dead letters with the same final error.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Reason {
    pub(crate) kind: String,
    pub(crate) error: String,
    pub(crate) events: u64,
    #[schema(format = DateTime)]
    pub(crate) last_at: String,
}

#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct AuditEntry {
    pub(crate) id: i64,
    #[schema(format = DateTime)]
    pub(crate) done_at: String,
    /// The database login.
    pub(crate) login: String,
    /// The name that the client supplied; not verified.
    pub(crate) actor: Option<String>,
    pub(crate) action: String,
    /// The selection, as JSON text.
    pub(crate) filter: Option<String>,
    pub(crate) affected: u64,
    // Why the operator made the change, in their own words.
    pub(crate) reason: Option<String>,
}

/// What a bulk change, such as a redrive, would affect. Passing `since` and `before` to the change keeps it from
/// including events that have arrived after the preview.
#[derive(Debug)]
pub(crate) struct Preview {
    pub(crate) count: Count,
    /// The start of the time range that was counted, as an RFC 3339 timestamp.
    pub(crate) since: Option<String>,
    /// The exclusive end of that range.
    pub(crate) before: String,
}

/// A dead letter with its headers and payload as stored, even if they cannot be decoded.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct WholeDeadLetter {
    #[serde(flatten)]
    pub(crate) letter: DeadLetter,
    #[schema(format = DateTime)]
    pub(crate) created_at: String,
    #[schema(required)]
    pub(crate) content_type: Option<String>,
    #[schema(required)]
    pub(crate) headers: Option<String>,
    // Set if the payload is JSON.
    #[schema(required)]
    pub(crate) payload: Option<String>,
    // Set if the payload is binary.
    #[schema(required)]
    pub(crate) payload_base64: Option<String>,
}

/// Returns the payload as text, if the event is a message that a consumer could not decode. A consumer stores such a
/// message with a binary payload, even if it is text.
pub(crate) fn undecodable_text(event_type: &str, payload_base64: Option<&str>) -> Option<String> {
    if event_type != UNDECODABLE_EVENT_TYPE {
        return None;
    }
    let body = BASE64_STANDARD.decode(payload_base64?).ok()?;
    String::from_utf8(body).ok()
}

impl<Row, T: From<Row>> From<Vec<Row>> for Items<T> {
    fn from(rows: Vec<Row>) -> Self {
        Self::new(rows.into_iter().map(T::from).collect())
    }
}

/// Moves the common fields out of any of the store's row types.
macro_rules! summary {
    ($row:ident) => {
        EventSummary {
            id: $row.id,
            event_id: $row.event_id,
            aggregate_type: $row.aggregate_type,
            aggregate_id: $row.aggregate_id,
            event_type: $row.event_type,
        }
    };
}

impl From<retries::Waiting> for WaitingEvent {
    fn from(row: retries::Waiting) -> Self {
        Self {
            event: summary!(row),
            attempts: row.attempts,
            crashes: row.crashes,
            kind: row.kind,
            error: row.error,
            due_in_seconds: row.due_in.map(|delay| delay.as_secs_f64()),
        }
    }
}

impl BlockedEvent {
    pub(super) fn new(events_behind: Count, row: blocked::Blocked) -> Self {
        Self {
            event: summary!(row),
            attempts: row.attempts,
            crashes: row.crashes,
            kind: row.kind,
            error: row.error,
            blocked_seconds: row.since.as_secs_f64(),
            due_in_seconds: row.due_in.map(|delay| delay.as_secs_f64()),
            events_behind,
        }
    }
}

impl From<scheduled::Scheduled> for ScheduledEvent {
    fn from(row: scheduled::Scheduled) -> Self {
        Self { event: summary!(row), due_at: rfc3339_micros(row.due_at) }
    }
}

impl From<dead_letters::DeadLetter> for DeadLetter {
    fn from(row: dead_letters::DeadLetter) -> Self {
        let time_dead = row.since;
        Self {
            event: summary!(row),
            attempts: row.attempts,
            kind: row.kind,
            reason: row.reason,
            dead_seconds: time_dead.as_secs_f64(),
        }
    }
}

impl From<(dead_letters::DeadLetter, dead_letters::Body)> for WholeDeadLetter {
    fn from((row, body): (dead_letters::DeadLetter, dead_letters::Body)) -> Self {
        Self {
            letter: row.into(),
            created_at: rfc3339_micros(body.created_at),
            content_type: body.content_type,
            headers: body.headers,
            payload: body.payload,
            payload_base64: body.payload_bytes.map(|bytes| BASE64_STANDARD.encode(bytes)),
        }
    }
}

impl From<(Vec<dead_letters::Reason>, status::Count)> for Reasons {
    fn from((rows, total): (Vec<dead_letters::Reason>, status::Count)) -> Self {
        Self { items: rows.into_iter().map(Reason::from).collect(), total: total.into(), warning: None }
    }
}

impl From<dead_letters::Reason> for Reason {
    fn from(row: dead_letters::Reason) -> Self {
        Self { kind: row.kind, error: row.error, events: row.events, last_at: rfc3339_micros(row.last_at) }
    }
}

impl From<audit::Entry> for AuditEntry {
    fn from(row: audit::Entry) -> Self {
        let audit::Entry { id, done_at, login, actor, action, filter, affected, reason, .. } = row;
        Self { id, done_at: rfc3339_micros(done_at), login, actor, action, filter, affected, reason }
    }
}
