//! Turns received messages into rows of a local queue's table `events`.
//!
//! Every message is stored, so that it can be acknowledged. One that is undecodable, or that the table rejects, becomes
//! a defect. Its row has the original payload and a header that makes the relay dead-letter it.

use std::borrow::Cow;
use std::collections::HashSet;

use outbox_core::wire::Received;
use outbox_core::{Delivery, Headers};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use sqlx::Postgres;
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use uuid::Uuid;

use super::identity::EventIdentity;
use super::undecodable;
use crate::admin::operator::micros;
use crate::db::row::DEFECT_HEADER;

/// The aggregate type and event type of a defect, which is a placeholder for the real event.
pub(super) const PLACEHOLDER_TYPE: &str = outbox_core::unstable::UNDECODABLE;

/// A message to store.
#[derive(Debug, Clone, Copy)]
pub struct Incoming<'a> {
    /// The event, or the message that could not be decoded.
    pub delivery: &'a Delivery,
    /// `None` for an undecodable message, whose ID is a hash of all of it.
    pub identity: Option<EventIdentity>,
}

/// An event as the columns of `events`, and its fingerprint for the inbox.
pub(super) struct Row<'a> {
    event_id: Uuid,
    aggregate_type: &'a str,
    aggregate_id: Cow<'a, str>,
    event_type: &'a str,
    content_type: Option<&'a str>,
    /// A JSON object.
    headers: Option<String>,
    /// Microseconds since the Unix epoch.
    created_at: Option<i64>,
    /// Whether the payload is stored as JSON, and not as bytes.
    is_json: bool,
    payload: &'a [u8],
    fingerprint: Option<Vec<u8>>,
}

impl<'a> Row<'a> {
    /// Returns a row for the first message with each event ID, in order.
    pub(super) fn distinct(messages: &[Incoming<'a>]) -> Vec<Self> {
        let mut seen = HashSet::new();
        let mut rows = Vec::with_capacity(messages.len());
        for message in messages {
            let mut row = Self::of(message.delivery);
            row.fingerprint = message.identity.as_ref().map(EventIdentity::fingerprint);

            let is_first = seen.insert(row.event_id);
            if is_first {
                rows.push(row);
            }
        }
        rows
    }

    /// Returns a row that stands for no message, and must be rolled back.
    pub(super) fn probe() -> Self {
        Self::defect(Uuid::max(), "probe", &Headers::new(), &[])
    }

    fn of(delivery: &'a Delivery) -> Self {
        match delivery {
            Delivery::Event(event) => Self::of_event(event),
            Delivery::Undecodable(message) => {
                Self::defect(undecodable::id(message), &message.reason, &undecodable::headers(message), &message.body)
            }
        }
    }

    fn of_event(event: &'a Received) -> Self {
        let Received { event_id, event_type, aggregate_type, aggregate_id, headers, content_type, payload, .. } = event;
        let is_json = content_type == "application/json" && serde_json::from_slice::<IgnoredAny>(payload).is_ok();

        Self {
            event_id: event_id.as_uuid(),
            aggregate_type,
            aggregate_id: Cow::Borrowed(aggregate_id),
            event_type,
            content_type: if content_type.is_empty() { None } else { Some(content_type) },
            headers: if headers.is_empty() { None } else { Some(json!(headers).to_string()) },
            created_at: event.created_at.map(micros),
            is_json,
            payload,
            fingerprint: None,
        }
    }

    /// Builds a defect that the relay dead-letters with `reason`. Its text is ASCII, so every database accepts it.
    fn defect(event_id: Uuid, reason: &str, headers: &Headers, payload: &'a [u8]) -> Self {
        let mut stored_headers = Map::new();
        for (name, value) in headers {
            stored_headers.insert(printable(name), Value::String(printable(value)));
        }
        stored_headers.insert(DEFECT_HEADER.to_owned(), json!({ "reason": printable(reason) }));

        Self {
            event_id,
            aggregate_type: PLACEHOLDER_TYPE,
            aggregate_id: Cow::Owned(event_id.to_string()),
            event_type: PLACEHOLDER_TYPE,
            content_type: None,
            headers: Some(Value::Object(stored_headers).to_string()),
            created_at: None,
            is_json: false,
            payload,
            fingerprint: None,
        }
    }

    /// Returns the defect to store instead of this row, which the table has rejected with `error`. The defect keeps
    /// this row's text columns as headers.
    pub(super) fn substitute(&self, error: &sqlx::Error) -> Self {
        let mut columns = Headers::new();
        columns.insert("aggregate_type".to_owned(), self.aggregate_type.to_owned());
        columns.insert("aggregate_id".to_owned(), self.aggregate_id.clone().into_owned());
        columns.insert("event_type".to_owned(), self.event_type.to_owned());
        if let Some(content_type) = self.content_type {
            columns.insert("content_type".to_owned(), content_type.to_owned());
        }
        if let Some(headers) = &self.headers {
            columns.insert("headers".to_owned(), headers.clone());
        }

        let cause = error.as_database_error().map_or("", |error| error.message());
        let reason = format!("the database rejected the event: {cause}");
        Self { fingerprint: self.fingerprint.clone(), ..Self::defect(self.event_id, &reason, &columns, self.payload) }
    }
}

/// The number of parameters that [`bind_columns`] or [`bind_row`] adds.
pub(super) const COLUMN_PARAMETERS: usize = 10;

/// Binds one array for each column, as `queue_store.sql` expects.
pub(super) fn bind_columns<'q>(
    query: Query<'q, Postgres, PgArguments>,
    rows: &[Row<'_>],
) -> Query<'q, Postgres, PgArguments> {
    query
        .bind(column(rows, |row| row.event_id))
        .bind(column(rows, |row| row.aggregate_type))
        .bind(column(rows, |row| &*row.aggregate_id))
        .bind(column(rows, |row| row.event_type))
        .bind(column(rows, |row| row.content_type))
        .bind(column(rows, |row| row.headers.as_deref()))
        .bind(column(rows, |row| row.created_at))
        .bind(column(rows, |row| row.is_json))
        .bind(column(rows, |row| row.payload))
        .bind(column(rows, |row| row.fingerprint.as_deref()))
}

/// Binds the columns of one row in the same order, as `queue_store_one.sql` expects.
pub(super) fn bind_row<'q>(query: Query<'q, Postgres, PgArguments>, row: &Row<'_>) -> Query<'q, Postgres, PgArguments> {
    query
        .bind(row.event_id)
        .bind(row.aggregate_type)
        .bind(&*row.aggregate_id)
        .bind(row.event_type)
        .bind(row.content_type)
        .bind(row.headers.as_deref())
        .bind(row.created_at)
        .bind(row.is_json)
        .bind(row.payload)
        .bind(row.fingerprint.as_deref())
}

/// Collects one value of each row, for a statement that takes its rows as one array per column.
pub(super) fn column<'a, R, T>(rows: &'a [R], value: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(value).collect()
}

/// Replaces everything but printable ASCII with `?`.
pub(super) fn printable(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii() || c.is_control(), "?")
}
