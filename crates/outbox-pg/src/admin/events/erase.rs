//! Deletes events in every state, for `outbox-relay events erase`.
//!
//! An event can be in any of four tables, and relays move events between them during the erasure. A relay may also have
//! read an event into memory. The erasure therefore holds the relays until its deletion has committed, after which they
//! drop what they have read. A relay that is unaware of the hold may still send a deleted event.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::Serialize;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection, Postgres, Row as _, Transaction};

use super::hold::{Deleted, UnawareRelay, hold_relays, or_any};
use crate::SchemaName;
use crate::admin::operator::{self, Operator, Selector};
use crate::db::error::QueryError;
use crate::db::lock_wait::LockWait;
use crate::db::schema::filled;
use crate::db::session::Begin;
use crate::db::{sqlstate, statement};

/// The states are in the order in which events pass through them. An event that moves on during the erasure therefore
/// moves to a table that has yet to be searched.
const STATES: [State; 4] = [State::Scheduled, State::Undelivered, State::Dead, State::Published];

/// Twice the default lease, within which a relay has either renewed it or lost it.
const MAX_HOLD_WAIT: Duration = Duration::from_secs(30);

/// The result of an erasure in one outbox: how many stored copies of the selected events it has found in each state,
/// and which relays may still have a copy in memory.
#[doc(hidden)]
#[derive(Debug, Clone, Default, Serialize)]
pub struct Copies {
    pub scheduled: u64,
    pub undelivered: u64,
    pub dead: u64,
    pub published: u64,
    /// The events in the first three states, by event type.
    pub unpublished_types: BTreeMap<String, u64>,
    /// How many events in the first three states the last call has left, because it was not to delete them.
    #[serde(skip)]
    pub kept: u64,
    /// The relays that may still send a deleted event.
    #[serde(skip)]
    pub unaware_relays: BTreeSet<UnawareRelay>,
}

impl Copies {
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.scheduled + self.undelivered + self.dead + self.published
    }

    fn add(&mut self, state: State, by_type: BTreeMap<String, u64>) {
        let count = match state {
            State::Scheduled => &mut self.scheduled,
            State::Undelivered => &mut self.undelivered,
            State::Dead => &mut self.dead,
            State::Published => &mut self.published,
        };
        *count += by_type.values().sum::<u64>();

        if state != State::Published {
            for (event_type, events) in by_type {
                *self.unpublished_types.entry(event_type).or_default() += events;
            }
        }
    }
}

/// Deletes the events that match the selector's event IDs, aggregate types and aggregate ID. Each of these that is set
/// must match, and its other conditions are ignored. Events that have not been published are only counted, unless
/// `deletes_unpublished` is set.
///
/// Each table has its own audited transaction, whose counts are added to `erased` once it has committed. They are
/// therefore available even after an error. After a deadlock or serialization failure, the erasure starts over.
///
/// # Errors
/// Returns the database error. It is safe to call again.
pub async fn erase(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    statement_timeout: Duration,
    deletes_unpublished: bool,
    erased: &mut Copies,
) -> Result<(), QueryError> {
    let mut attempts = 1;
    loop {
        match erase_from_each_table(conn, schema, selector, operator, statement_timeout, deletes_unpublished, erased)
            .await
        {
            Err(error) if attempts < operator::MAX_ATTEMPTS && sqlstate::DEADLOCK_OR_SERIALIZATION.matches(&error) => {
                attempts += 1;
            }
            result => return Ok(result?),
        }
    }
}

/// Counts the events that [`erase`] would delete, in a read-only transaction.
///
/// # Errors
/// Returns the database error.
pub async fn count_copies(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    statement_timeout: Duration,
) -> Result<Copies, QueryError> {
    let mut copies = Copies::default();

    let mut read_only_tx = operator::begin_read_only(conn, statement_timeout).await?;
    for state in STATES {
        let by_type = Operation::Count(state).run(&mut read_only_tx, schema, selector).await?;
        copies.add(state, by_type);
    }
    read_only_tx.commit().await?;

    Ok(copies)
}

async fn erase_from_each_table(
    conn: &mut PgConnection,
    schema: &SchemaName,
    selector: &Selector,
    operator: &Operator,
    statement_timeout: Duration,
    deletes_unpublished: bool,
    erased: &mut Copies,
) -> sqlx::Result<()> {
    erased.kept = 0;
    for state in STATES {
        let mut tx = begin(conn, schema, statement_timeout).await?;
        if state != State::Published && !deletes_unpublished {
            let by_type = Operation::Count(state).run(&mut tx, schema, selector).await?;
            tx.commit().await?;
            erased.kept += by_type.values().sum::<u64>();
            continue;
        }

        let by_type = Operation::Delete(state).run(&mut tx, schema, selector).await?;

        let deleted: u64 = by_type.values().sum();
        if deleted > 0 {
            operator::audit(&mut tx, schema, "events erase", selector, operator, deleted).await?;
        }

        // Relays keep only undelivered events in memory. The hold lasts until this transaction ends.
        if deleted > 0 && state == State::Undelivered {
            let mut types = Vec::new();
            for aggregate_type in or_any(&selector.aggregate_types) {
                types.extend(by_type.keys().map(|event_type| (aggregate_type, event_type.as_str())));
            }
            let unaware = hold_relays(&mut tx, schema, &Deleted::of_types(types.into_iter()), MAX_HOLD_WAIT).await?;
            erased.unaware_relays.extend(unaware);
        }

        tx.commit().await?;
        erased.add(state, by_type);
    }

    // A row in `retries` makes its event wait. If it were deleted before that event, a relay could send the event.
    if erased.kept > 0 {
        return Ok(());
    }
    let mut tx = begin(conn, schema, statement_timeout).await?;
    Operation::DeleteRetries.run(&mut tx, schema, selector).await?;
    tx.commit().await
}

async fn begin<'c>(
    conn: &'c mut PgConnection,
    schema: &SchemaName,
    statement_timeout: Duration,
) -> sqlx::Result<Transaction<'c, Postgres>> {
    conn.begin_with(AssertSqlSafe(Begin::new(schema, LockWait::Unlimited).sql(statement_timeout))).await
}

/// What the statement `erase.sql` does. Its template can be completed as a `SELECT` or as a `DELETE`.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Count(State),
    Delete(State),
    /// Deletes from `retries`, which has no event type.
    DeleteRetries,
}

impl Operation {
    /// Returns the number of events by type.
    async fn run(
        self,
        tx: &mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
    ) -> sqlx::Result<BTreeMap<String, u64>> {
        let rows = statement::query(AssertSqlSafe(self.sql(schema)))
            .bind(&selector.event_ids)
            .bind(&selector.aggregate_types)
            .bind(&selector.aggregate_id)
            .fetch_all(tx)
            .await?;

        let mut by_type = BTreeMap::new();
        for row in rows {
            // The type arrives as bytes, because an `SQL_ASCII` database may hold invalid UTF-8.
            let event_type = String::from_utf8_lossy(row.try_get("event_type_bytes")?).into_owned();
            let events: i64 = row.try_get("events")?;
            *by_type.entry(event_type).or_default() += events.unsigned_abs();
        }
        Ok(by_type)
    }

    fn sql(self, schema: &SchemaName) -> String {
        // tidy: exempt from the lint against SQL in Rust files, because these fragments only complete `erase.sql`
        let (action, table, returning) = match self {
            Self::Count(state) => ("SELECT event_type", state.table(), ""),
            Self::Delete(state) => ("DELETE", state.table(), "RETURNING event_type"),
            Self::DeleteRetries => ("DELETE", "retries", "RETURNING ''::text AS event_type"),
        };

        let template = schema.sql(include_str!("sql/erase.sql"));
        let placeholders = [("{action}", action), ("{table}", table), ("{returning}", returning)];
        filled(&template, &placeholders)
    }
}

/// The states of an event that have a table of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Scheduled,
    Undelivered,
    Dead,
    Published,
}

impl State {
    const fn table(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Undelivered => "events",
            Self::Dead => "dead_letters",
            Self::Published => "history",
        }
    }
}
