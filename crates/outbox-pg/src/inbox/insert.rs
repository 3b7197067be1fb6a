//! Inserts a batch of received messages into a consumer's local queue. `LocalQueue` calls this.
//!
//! One statement takes the queue's lock, records the event IDs in the inbox, and queues the events whose IDs are new.
//! If the table rejects a value, that statement fails as a whole. The rows are then inserted one at a time. Each
//! rejected row is replaced by a placeholder, which becomes a dead letter instead of reaching a handler.
//!
//! The statement can also advance the consumer's *positions*, which say how far it has stored each partition at the
//! broker. A batch has one *span* per partition: the range that it covers.
//!
//! Suppose that a position is 100. The span 100..120 *continues* it, and so does the redelivered span 90..120. The span
//! 110..120 does not, because ten messages would be missing, and neither does one from a recreated stream or topic. If
//! any span does not continue its position, the statement stores nothing.
//!
//! # Locking
//!
//! The statement takes the queue's lock itself, and sets `lock_timeout` for that. By then it has already waited for its
//! tables, with no timeout. It is therefore run in one of two ways:
//!
//! - Normally it is unnamed and follows `begin_locked`, which takes the lock and sets the timeout beforehand.
//! - On a *direct* connection, one without a pooler, it can be a named prepared statement. It then runs without
//!   `begin_locked`, to save round trips.

use std::slice;
use std::sync::Arc;

use outbox_core::{Delivery, Span};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres, Row as _};

use super::access::begin_locked;
use super::advance::Advance;
use super::row::{Row, bind_columns};
use crate::SchemaName;
use crate::db::schema::filled;
use crate::db::{session, sqlstate, statement};

/// The number of parameters that identify the queue's lock. Every form of the statement starts with them.
const LOCK_PARAMETERS: usize = 1;

/// The number of parameters that `bind_rows` adds: nine arrays of columns, the redrive flag and the consumer.
const ROW_PARAMETERS: usize = 11;

/// Inserts rows into one local queue.
pub(super) struct Inserter<'q> {
    /// The queue's schema.
    pub(super) schema: &'q SchemaName,
    /// The name under which the inbox records the event IDs.
    pub(super) consumer: &'q str,
    /// Whether connections bypass any transaction pooler, so that named prepared statements are safe.
    pub(super) is_direct: bool,
    pub(super) sql: &'q InsertSql,
}

impl Inserter<'_> {
    /// Queues the messages whose event IDs are new. After an error, a prefix of them may have been queued.
    pub(super) async fn insert_batch(
        &self,
        conn: &mut PgConnection,
        deliveries: &[Delivery],
        intent: Intent<'_>,
    ) -> sqlx::Result<Outcome> {
        if deliveries.is_empty() && intent.advance().is_none() {
            return Ok(Outcome::Queued(0));
        }

        let rows = Row::distinct(deliveries);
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
        let intent_before_last = intent.with_spans(&empty_spans);

        let mut total = 0;
        for (index, row) in rows.iter().enumerate() {
            let is_last = index + 1 == rows.len();
            let row_intent = if is_last { intent } else { intent_before_last };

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

    /// Runs the statement once. On a direct connection outside a transaction, it commits implicitly, in one round trip.
    pub(super) async fn insert_in_one_statement(
        &self,
        conn: &mut PgConnection,
        rows: &[Row<'_>],
        intent: Intent<'_>,
    ) -> sqlx::Result<Outcome> {
        if self.is_direct && !conn.is_in_transaction() {
            return execute(conn, self.query(rows, intent).persistent(true)).await;
        }

        let mut tx = begin_locked(conn, self.schema).await?;
        let outcome = execute(&mut tx, self.query(rows, intent)).await?;
        tx.commit().await?;
        Ok(outcome)
    }

    /// Commits only if every row is queued, and returns whether it did. It rolls back if a row is a duplicate, if the
    /// table rejects a row, or if a span does not continue its position.
    pub(super) async fn insert_all_or_none(
        &self,
        conn: &mut PgConnection,
        rows: &[Row<'_>],
        intent: Intent<'_>,
    ) -> sqlx::Result<bool> {
        // To be able to roll back, this needs an explicit transaction even on a direct connection.
        let mut tx =
            if self.is_direct { session::begin_query(conn).await? } else { begin_locked(conn, self.schema).await? };

        let query = self.query(rows, intent).persistent(self.is_direct);
        let are_all_queued = match execute(&mut tx, query).await {
            Ok(outcome) => outcome == Outcome::Queued(rows.len() as u64),
            Err(error) if sqlstate::REJECTED_VALUE.matches(&error) => false,
            Err(error) => return Err(error),
        };

        if are_all_queued {
            tx.commit().await?;
        } else {
            tx.rollback().await?;
        }
        Ok(are_all_queued)
    }

    /// Chooses the form of the statement, and binds its parameters.
    fn query(&self, rows: &[Row<'_>], intent: Intent<'_>) -> InsertQuery {
        let Some(advance) = intent.advance() else {
            let query = self.start_query(&self.sql.store);
            return self.bind_rows(query, rows, intent);
        };

        if rows.is_empty() {
            let query = self.start_query(&self.sql.advance_only);
            return advance.bind(query);
        }

        let query = self.start_query(&self.sql.store_and_advance);
        let with_rows = self.bind_rows(query, rows, intent);
        advance.bind(with_rows)
    }

    /// Binds the first parameter of every form, which identifies the queue's lock.
    fn start_query(&self, sql: &Arc<str>) -> InsertQuery {
        statement::query(AssertSqlSafe(Arc::clone(sql))).bind(self.schema.as_str())
    }

    fn bind_rows(&self, query: InsertQuery, rows: &[Row<'_>], intent: Intent<'_>) -> InsertQuery {
        let is_redriven = matches!(intent, Intent::Redriven);
        bind_columns(query, rows).bind(is_redriven).bind(self.consumer)
    }
}

type InsertQuery = Query<'static, Postgres, PgArguments>;

/// The three forms of the statement, for one queue and inbox.
#[derive(Debug, Clone)]
pub(super) struct InsertSql {
    store: Arc<str>,
    store_and_advance: Arc<str>,
    /// Advances the positions past a range that has no message to store.
    advance_only: Arc<str>,
}

impl InsertSql {
    pub(super) fn new(queue: &SchemaName, inbox: &SchemaName) -> Self {
        let with_rows = include_str!("sql/queue_store.sql");
        let without_rows = include_str!("sql/positions_pass.sql");

        // Each of these is a subquery, which takes the place of `{advance}`. Its parameters follow all others.
        let no_advance = queue.sql(include_str!("sql/positions_unused.sql"));
        let advance_with_rows = Advance::sql(queue, LOCK_PARAMETERS + ROW_PARAMETERS + 1);
        let advance_without_rows = Advance::sql(queue, LOCK_PARAMETERS + 1);

        Self {
            store: render(with_rows, queue, inbox, &no_advance),
            store_and_advance: render(with_rows, queue, inbox, &advance_with_rows),
            advance_only: render(without_rows, queue, inbox, &advance_without_rows),
        }
    }
}

/// Fills in the two schemas, and the subqueries that take the queue's lock and advance the positions.
fn render(template: &str, queue: &SchemaName, inbox: &SchemaName, advance: &str) -> Arc<str> {
    let lock = queue.sql(include_str!("sql/queue_lock.sql"));
    let parts = [("{inbox}", inbox.quoted()), ("{lock}", &*lock), ("{advance}", advance)];
    filled(&queue.sql(template), &parts).into()
}

/// Why a batch of messages is inserted.
#[derive(Clone, Copy)]
pub(super) enum Intent<'a> {
    /// The broker has delivered them. `advance` has their spans, if the consumer tracks its positions.
    Received { advance: Option<Advance<'a>> },
    /// They were dead-lettered as undecodable, an operator has redriven them, and they have been decoded again.
    Redriven,
}

impl<'a> Intent<'a> {
    const fn advance(self) -> Option<Advance<'a>> {
        match self {
            Self::Received { advance } => advance,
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

/// Runs a statement from [`Inserter::query`].
async fn execute(conn: &mut PgConnection, query: InsertQuery) -> sqlx::Result<Outcome> {
    // Read to the end of the response, because an implicit transaction can fail to commit after the row has arrived.
    let row = conn.fetch_all(query).await?.pop().ok_or(sqlx::Error::RowNotFound)?;

    // The statement returns NULL if it refuses the batch. A count is never negative, so `unsigned_abs` only changes its
    // type.
    let queued: Option<i64> = row.try_get(0)?;
    Ok(match queued {
        Some(count) => Outcome::Queued(count.unsigned_abs()),
        None => Outcome::Discontinuous,
    })
}
