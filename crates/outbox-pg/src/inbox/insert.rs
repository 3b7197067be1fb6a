//! Inserts a batch of received messages into a consumer's local queue. `LocalQueue` calls this.
//!
//! One statement takes the local queue's lock, records the event IDs in the inbox, and queues the events whose IDs are
//! new. If the table rejects a value, that statement fails as a whole. The rows are then inserted one at a time. Each
//! rejected row is replaced by a placeholder, which becomes a dead letter instead of reaching a handler.
//!
//! The statement can also advance the consumer's positions. The batch's [`Intent`] carries one span per partition.
//!
//! Suppose that a position is 100. The span 100..120 continues it, and so does the redelivered span 90..120. The span
//! 110..120 does not, because ten messages would be missing, and neither does one from a recreated stream or topic. If
//! any span does not continue its position, the statement stores nothing.
//!
//! At low rates, most batches are one new message. A much smaller statement tries to store such a batch first. It
//! decides nothing: if it cannot store the message, the general statement runs.
//!
//! # Timeouts
//!
//! The statement sets `lock_timeout` before it waits for the local queue's lock. But the server locks a statement's
//! tables before running any of it, so that wait has no timeout. A [`Mode`] says whether to prevent this or to accept
//! it.

use std::slice;
use std::sync::Arc;

use outbox_core::Span;
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres, Row as _};

use super::access::begin_locked;
use super::advance::{Advance, RowHints, SingleAdvance};
use super::row::{COLUMN_PARAMETERS, Incoming, Row, bind_columns, bind_row};
use crate::SchemaName;
use crate::db::schema::filled;
use crate::db::{sqlstate, statement};

/// Inserts rows into one local queue.
pub(super) struct Inserter<'q> {
    /// The local queue's schema.
    pub(super) schema: &'q SchemaName,
    /// The name under which the inbox records the event IDs.
    pub(super) consumer: &'q str,
    pub(super) mode: Mode,
    pub(super) sql: &'q InsertSql,
    pub(super) hints: &'q RowHints,
}

impl Inserter<'_> {
    /// Queues the messages whose event IDs are new. After an error, a prefix of them may have been queued.
    pub(super) async fn insert_batch(
        &self,
        conn: &mut PgConnection,
        messages: &[Incoming<'_>],
        intent: Intent<'_>,
    ) -> sqlx::Result<Outcome> {
        if messages.is_empty() && intent.advance().is_none() {
            return Ok(Outcome::Queued(0));
        }

        let rows = Row::distinct(messages);
        match self.insert_in_one_statement(conn, &rows, intent).await {
            Err(error) if sqlstate::REJECTED_VALUE.matches(&error) => self.insert_row_by_row(conn, &rows, intent).await,
            result => result,
        }
    }

    /// Inserts one row at a time, to find those that the table rejects.
    async fn insert_row_by_row(
        &self,
        conn: &mut PgConnection,
        rows: &[Row<'_>],
        intent: Intent<'_>,
    ) -> sqlx::Result<Outcome> {
        // The positions must not advance before the whole batch is stored, so only the last row gets the real spans.
        // The other rows get empty spans with the same starts, which are checked in the same way but advance nothing.
        let empty_spans: Vec<Span> =
            intent.spans().iter().map(|span| Span::new(&span.partition, span.from, span.from)).collect();
        let without_advancing = intent.with_spans(&empty_spans);

        let mut total = 0;
        for (index, row) in rows.iter().enumerate() {
            let is_last = index + 1 == rows.len();
            let row_intent = if is_last { intent } else { without_advancing };

            match self.insert_or_substitute(conn, row, row_intent).await? {
                Outcome::Queued(count) => total += count,
                Outcome::Discontinuous => return Ok(Outcome::Discontinuous),
            }
        }
        Ok(Outcome::Queued(total))
    }

    /// Inserts the row or, if the table rejects it, a placeholder that becomes a dead letter.
    async fn insert_or_substitute(
        &self,
        conn: &mut PgConnection,
        row: &Row<'_>,
        intent: Intent<'_>,
    ) -> sqlx::Result<Outcome> {
        match self.insert_in_one_statement(conn, slice::from_ref(row), intent).await {
            Err(error) if sqlstate::REJECTED_VALUE.matches(&error) => {
                self.insert_in_one_statement(conn, &[row.substitute(&error)], intent).await
            }
            result => result,
        }
    }

    /// Runs the statement once. If the table rejects a row, a transaction of the caller stays usable.
    pub(super) async fn insert_in_one_statement(
        &self,
        conn: &mut PgConnection,
        rows: &[Row<'_>],
        intent: Intent<'_>,
    ) -> sqlx::Result<Outcome> {
        // Without a transaction, the statement commits implicitly, in one round trip.
        if self.mode == Mode::Direct && !conn.is_in_transaction() {
            return self.execute(conn, rows, intent, Mode::Direct).await;
        }

        // Inside the caller's transaction, this begins a savepoint.
        let mut tx = begin_locked(conn, self.schema).await?;
        let outcome = self.execute(&mut tx, rows, intent, Mode::LockFirst).await?;
        tx.commit().await?;
        Ok(outcome)
    }

    /// Queues every row or none, and returns whether it has. It queues none if an ID is taken, if the table rejects a
    /// row, or if a span does not continue its position.
    pub(super) async fn insert_all_or_none(
        &self,
        conn: &mut PgConnection,
        rows: &[Row<'_>],
        advance: Option<Advance<'_>>,
    ) -> sqlx::Result<bool> {
        match self.insert_in_one_statement(conn, rows, Intent::ReceivedIfAllNew { advance }).await {
            Ok(outcome) => Ok(outcome == Outcome::Queued(rows.len() as u64)),
            // The key is violated if another replica has taken an ID while the statement waited for the lock.
            Err(error) if sqlstate::REJECTED_VALUE.matches(&error) || sqlstate::UNIQUE_VIOLATION.matches(&error) => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    async fn execute(
        &self,
        conn: &mut PgConnection,
        rows: &[Row<'_>],
        intent: Intent<'_>,
        mode: Mode,
    ) -> sqlx::Result<Outcome> {
        let is_named = mode == Mode::Direct;
        if let ([row], Intent::ReceivedIfAllNew { advance }) = (rows, intent)
            && self.try_single(conn, row, advance, is_named).await?
        {
            return Ok(Outcome::Queued(1));
        }

        let query = self.query(rows, intent).persistent(is_named);

        // Read the whole response, because an implicit transaction can fail to commit after the row has arrived.
        let row = conn.fetch_all(query).await?.pop().ok_or(sqlx::Error::RowNotFound)?;

        if let Some(advance) = intent.advance() {
            self.hints.record(advance.subscription, row.try_get("partitions")?, row.try_get("places")?);
        }

        let queued: Option<i64> = row.try_get("queued")?;
        Ok(match queued {
            Some(count) => Outcome::Queued(count.unsigned_abs()),
            None => Outcome::Discontinuous,
        })
    }

    /// Tries the statement for one new message. Returns `false` if nothing has changed.
    async fn try_single(
        &self,
        conn: &mut PgConnection,
        row: &Row<'_>,
        advance: Option<Advance<'_>>,
        is_named: bool,
    ) -> sqlx::Result<bool> {
        let start = |sql: &Arc<str>| bind_row(self.start_query(sql), row).bind(self.consumer).persistent(is_named);

        let Some(advance) = advance else {
            let stored = conn.fetch_all(start(&self.sql.store_one)).await?;
            return Ok(!stored.is_empty());
        };
        let Some(advance) = SingleAdvance::of(advance, self.hints) else { return Ok(false) };

        let query = advance.bind(start(&self.sql.store_one_and_advance));
        let Some(stored) = conn.fetch_all(query).await?.pop() else { return Ok(false) };
        advance.record_place(self.hints, stored.try_get(0)?);
        Ok(true)
    }

    /// Chooses the form of the statement, and binds its parameters.
    fn query(&self, rows: &[Row<'_>], intent: Intent<'_>) -> InsertQuery {
        let Some(advance) = intent.advance() else {
            let query = self.start_query(&self.sql.store);
            return self.bind_rows(query, rows, intent);
        };

        if rows.is_empty() {
            let query = self.start_query(&self.sql.advance_only);
            return advance.bind(query, self.hints);
        }

        let query = self.start_query(&self.sql.store_and_advance);
        let with_rows = self.bind_rows(query, rows, intent);
        advance.bind(with_rows, self.hints)
    }

    /// The number of parameters that `start_query` binds.
    const LOCK_PARAMETERS: usize = 1;

    /// Binds the first parameter of every form, which identifies the local queue's lock.
    fn start_query(&self, sql: &Arc<str>) -> InsertQuery {
        statement::query(AssertSqlSafe(Arc::clone(sql))).bind(self.schema.as_str())
    }

    /// The number of parameters that `bind_rows` binds.
    const ROW_PARAMETERS: usize = COLUMN_PARAMETERS + 3;

    fn bind_rows(&self, query: InsertQuery, rows: &[Row<'_>], intent: Intent<'_>) -> InsertQuery {
        let is_redriven = matches!(intent, Intent::Redriven);
        let is_all_or_none = matches!(intent, Intent::ReceivedIfAllNew { .. });
        bind_columns(query, rows).bind(is_redriven).bind(is_all_or_none).bind(self.consumer)
    }
}

/// How the statement is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// An earlier statement, that of `begin_locked`, takes the local queue's lock and sets the timeout, which then
    /// covers the wait for the tables too. Taking the lock again is harmless. The statement is unnamed, as a pooler
    /// requires.
    LockFirst,
    /// Saves round trips on a connection without a pooler: the statement is prepared once under a name, and takes the
    /// queue's lock by itself. The price is that the wait for the tables has no timeout.
    Direct,
}

type InsertQuery = Query<'static, Postgres, PgArguments>;

/// The forms of the statement, for one queue and inbox.
#[derive(Debug, Clone)]
pub(super) struct InsertSql {
    store: Arc<str>,
    store_and_advance: Arc<str>,
    /// Advances the positions past a range that has no message to store.
    advance_only: Arc<str>,
    store_one: Arc<str>,
    store_one_and_advance: Arc<str>,
}

impl InsertSql {
    pub(super) fn new(queue: &SchemaName, inbox: &SchemaName) -> Self {
        Self {
            store: store_sql(queue, inbox),
            store_and_advance: store_and_advance_sql(queue, inbox),
            advance_only: advance_only_sql(queue, inbox),
            store_one: store_one_sql(queue, inbox),
            store_one_and_advance: store_one_and_advance_sql(queue, inbox),
        }
    }
}

fn store_sql(queue: &SchemaName, inbox: &SchemaName) -> Arc<str> {
    let advance_nothing = queue.sql(include_str!("sql/positions_unused.sql"));
    render(include_str!("sql/queue_store.sql"), queue, inbox, &advance_nothing)
}

fn store_and_advance_sql(queue: &SchemaName, inbox: &SchemaName) -> Arc<str> {
    let first_advance_parameter = Inserter::LOCK_PARAMETERS + Inserter::ROW_PARAMETERS + 1;
    render(include_str!("sql/queue_store.sql"), queue, inbox, &Advance::sql(queue, first_advance_parameter))
}

fn advance_only_sql(queue: &SchemaName, inbox: &SchemaName) -> Arc<str> {
    let first_advance_parameter = Inserter::LOCK_PARAMETERS + 1;
    render(include_str!("sql/positions_pass.sql"), queue, inbox, &Advance::sql(queue, first_advance_parameter))
}

fn store_one_sql(queue: &SchemaName, inbox: &SchemaName) -> Arc<str> {
    let advance_nothing = queue.sql(include_str!("sql/positions_unused_one.sql"));
    render(include_str!("sql/queue_store_one.sql"), queue, inbox, &advance_nothing)
}

fn store_one_and_advance_sql(queue: &SchemaName, inbox: &SchemaName) -> Arc<str> {
    let consumer_parameter = Inserter::LOCK_PARAMETERS + COLUMN_PARAMETERS + 1;
    render(include_str!("sql/queue_store_one.sql"), queue, inbox, &SingleAdvance::sql(queue, consumer_parameter + 1))
}

/// Fills in the two schemas, and the parts that take the local queue's lock, advance the positions and queue the rows.
fn render(template: &str, queue: &SchemaName, inbox: &SchemaName, advance: &str) -> Arc<str> {
    let lock = queue.sql(include_str!("sql/queue_lock.sql"));
    let insert = queue.sql(include_str!("sql/queue_insert.sql"));
    let parts = [("{inbox}", inbox.quoted()), ("{lock}", &*lock), ("{advance}", advance), ("{insert}", &*insert)];
    filled(&queue.sql(template), &parts).into()
}

/// Where a batch of messages comes from, and so which positions it advances.
#[derive(Clone, Copy)]
pub(super) enum Intent<'a> {
    /// The broker has delivered them. `advance` has their spans, if the consumer tracks its positions.
    Received { advance: Option<Advance<'a>> },
    /// The same, but nothing is stored unless all their IDs are new.
    ReceivedIfAllNew { advance: Option<Advance<'a>> },
    /// They were dead-lettered as undecodable, an operator has redriven them, and they have been decoded again.
    Redriven,
}

impl<'a> Intent<'a> {
    const fn advance(self) -> Option<Advance<'a>> {
        match self {
            Self::Received { advance } | Self::ReceivedIfAllNew { advance } => advance,
            Self::Redriven => None,
        }
    }

    const fn spans(self) -> &'a [Span] {
        match self.advance() {
            Some(advance) => advance.spans,
            None => &[],
        }
    }

    /// Replaces the spans. An intent that advances no positions stays as it is.
    const fn with_spans(self, spans: &'a [Span]) -> Self {
        match self.advance() {
            Some(advance) => Self::Received { advance: Some(Advance { spans, ..advance }) },
            None => self,
        }
    }
}

/// What an insert has done.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It has queued this many events. The other rows were duplicates.
    Queued(u64),
    /// It has refused the rows, because a span does not continue its position.
    Discontinuous,
}

impl Outcome {
    pub(super) const fn queued_count(self) -> u64 {
        match self {
            Self::Queued(count) => count,
            Self::Discontinuous => 0,
        }
    }
}
