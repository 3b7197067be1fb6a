//! Blocked events: given up under `on_dead = "block"`, they stay in their place and hold up their aggregates until an
//! operator lets them go or skips them.
//!
//! A running relay sees what is done here within its poll interval, or a second where that is longer or much waits.

use std::time::Duration;

use outbox_core::EventId;
use sqlx::PgConnection;
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{Change, Changed, Operator, Selector};

/// The most events that one transaction changes: it takes below a second, and no lock is held for longer.
pub const MAX_CHANGED: u32 = 10_000;

/// A blocked event: the first one of its aggregate, unless its route keeps no order.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Blocked {
    /// Its row; pages are in this order.
    pub id: i64,
    /// Its identity.
    pub event_id: EventId,
    /// What it is about.
    pub aggregate_type: String,
    /// Which one.
    pub aggregate_id: String,
    /// What happened.
    pub event_type: String,
    /// Charged attempts.
    pub attempts: u32,
    /// Charged crashes.
    pub crashes: u32,
    /// Name of the last error's kind.
    pub kind: String,
    /// The last error.
    pub error: String,
    /// How long it has been blocked, by the database's clock.
    pub since: Duration,
}

type Row = (i64, Uuid, String, String, String, i32, i32, String, String, i64);

/// Lists up to `most` blocked events with ids above `after`, in order; from 0 for the first page.
///
/// # Errors
/// What the database said.
pub async fn list(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    after: i64,
    most: u32,
) -> Result<Vec<Blocked>, sqlx::Error> {
    selector.page(conn, schema, include_str!("sql/blocked_list.sql"), after, most, Blocked::from_row).await
}

/// Lets blocked events with ids above `after` go again: no attempts, no crashes, due now. Writes a row of `audit`.
///
/// # Errors
/// What the database said; then nothing was changed, unless the connection was lost.
pub async fn retry(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let change = include_str!("sql/blocked_retry.sql");
    blocked("blocked retry", change).make(conn, schema, selector, operator, after).await
}

/// Moves blocked events with ids above `after` to the dead letters, with the error that blocked them: their aggregates go
/// on without them. Writes a row of `audit`.
///
/// # Errors
/// As [`retry`].
pub async fn skip(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    after: i64,
) -> Result<Changed, sqlx::Error> {
    let change = include_str!("sql/blocked_skip.sql");
    blocked("blocked skip", change).make(conn, schema, selector, operator, after).await
}

const fn blocked(action: &'static str, change: &'static str) -> Change {
    Change { action, choose: include_str!("sql/blocked_lock.sql"), change, option: None, most: MAX_CHANGED }
}

impl Blocked {
    fn from_row(row: Row) -> Self {
        let (id, event_id, aggregate_type, aggregate_id, event_type, attempts, crashes, kind, error, since) = row;
        let count = |number| u32::try_from(number).unwrap_or(0); // not negative, by a constraint
        Self {
            id,
            event_id: EventId::from_uuid(event_id),
            aggregate_type,
            aggregate_id,
            event_type,
            attempts: count(attempts),
            crashes: count(crashes),
            kind,
            error,
            since: Duration::from_micros(u64::try_from(since).unwrap_or(0)),
        }
    }
}
