//! An event in any state, as a search returns it.

use std::time::SystemTime;

use outbox_core::EventId;
use sqlx::postgres::PgRow;
use sqlx::{FromRow, Row as _};

use super::cursor::{Cursor, SortKey, Table};
use crate::admin::timestamp::system_time;

/// An event without its payload and headers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The event's position in the search. A search from this cursor returns the events after it.
    pub cursor: Cursor,
    /// The event's state.
    pub state: State,
    /// The row id, which determines delivery order. Scheduled events are numbered separately.
    pub id: i64,
    /// The event id, which consumers use for deduplication.
    pub event_id: EventId,
    /// The aggregate type.
    pub aggregate_type: String,
    /// The aggregate id.
    pub aggregate_id: String,
    /// The event type.
    pub event_type: String,
    /// The event's bucket, while it awaits delivery.
    pub bucket: Option<u16>,
    /// The number of failed attempts so far.
    pub attempts: u32,
    /// The kind of the last error.
    pub kind: Option<String>,
    /// The last error.
    pub error: Option<String>,
    /// When the producer's transaction began.
    pub created_at: SystemTime,
    /// When the event was published, last failed or was created. `since` and `before` filter on this time.
    pub changed_at: SystemTime,
    /// When the next attempt or the scheduled delivery is due.
    pub due_at: Option<SystemTime>,
}

impl Record {
    /// Decodes a row of `search.sql`, `failing.sql` or `following.sql`.
    pub(super) fn from_row(row: &PgRow, table: Table, partition: u32) -> Result<Self, sqlx::Error> {
        let id = row.try_get("id")?;
        let sort_key = match row.try_get::<Option<i64>, _>("changed_at")? {
            Some(published_micros) if table == Table::History => Some(SortKey { published_micros, id }),
            _ => None,
        };

        Ok(Self {
            cursor: Cursor { table, partition, position: row.try_get("position")?, sort_key },
            state: State::named(row.try_get("state")?).ok_or_else(|| sqlx::Error::Decode("unknown state".into()))?,
            id,
            event_id: row.try_get("event_id")?,
            aggregate_type: row.try_get("aggregate_type")?,
            aggregate_id: row.try_get("aggregate_id")?,
            event_type: row.try_get("event_type")?,
            bucket: row.try_get::<Option<i16>, _>("bucket")?.map(i16::unsigned_abs),
            attempts: row.try_get::<i32, _>("attempts")?.unsigned_abs(),
            kind: row.try_get("kind")?,
            error: row.try_get("error")?,
            created_at: optional_time(row, "created_at")?.unwrap_or(SystemTime::UNIX_EPOCH),
            changed_at: optional_time(row, "changed_at")?.unwrap_or(SystemTime::UNIX_EPOCH),
            due_at: optional_time(row, "due_at")?,
        })
    }
}

/// The state of an event, as in the `all_events` view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// Committed, with no failed attempt.
    Pending,
    /// Failed, and waiting for its next attempt.
    Retrying,
    /// Failed, and holding up its aggregate. It waits for an operator unless it has a [`Record::due_at`].
    Blocked,
    /// Not yet due.
    Scheduled,
    /// A dead letter.
    Dead,
    /// Acknowledged by the broker and kept in the history.
    Published,
}

impl State {
    /// Every state.
    pub const ALL: &[Self] =
        &[Self::Pending, Self::Retrying, Self::Blocked, Self::Scheduled, Self::Dead, Self::Published];

    /// The stable, lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Retrying => "retrying",
            Self::Blocked => "blocked",
            Self::Scheduled => "scheduled",
            Self::Dead => "dead",
            Self::Published => "published",
        }
    }

    /// The state with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|state| state.as_str() == name)
    }

    pub(super) const fn table(self) -> Table {
        match self {
            Self::Pending => Table::Events,
            Self::Retrying | Self::Blocked => Table::Retries,
            Self::Scheduled => Table::Scheduled,
            Self::Dead => Table::DeadLetters,
            Self::Published => Table::History,
        }
    }
}

/// The headers and payload of an event.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Content {
    /// The headers as stored.
    pub headers: Option<String>,
    /// A JSON payload.
    pub payload: Option<String>,
    /// A binary payload.
    pub payload_bytes: Option<Vec<u8>>,
    /// The content type, if the producer set one.
    pub content_type: Option<String>,
    /// The size of the whole payload in bytes.
    #[sqlx(try_from = "i32")]
    pub size: u32,
    /// Whether the headers or the payload were truncated.
    pub truncated: bool,
}

fn optional_time(row: &PgRow, column: &str) -> Result<Option<SystemTime>, sqlx::Error> {
    let micros: Option<i64> = row.try_get(column)?;
    Ok(micros.map(system_time))
}
