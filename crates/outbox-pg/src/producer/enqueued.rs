//! Test helpers for inspecting enqueued events.

use outbox_core::Envelope;
use sqlx::{AssertSqlSafe, PgConnection};

use crate::Outbox;
use crate::db::row;

/// The most events that [`Outbox::enqueued`] and [`Outbox::pending`] return: far more than a test looks at.
pub const MAX_ENQUEUED: i64 = 10_000;

impl Outbox {
    /// Returns up to [`MAX_ENQUEUED`] events enqueued by the current transaction, in order, excluding scheduled events.
    ///
    /// Intended for tests: it scans the whole table and requires `SELECT`, which the producer role lacks.
    ///
    /// ```no_run
    /// # async fn shows(pool: sqlx::PgPool, event: outbox_core::NewEvent) -> Result<(), Box<dyn std::error::Error>> {
    /// # let outbox = outbox_pg::Outbox::default();
    /// let mut tx = pool.begin().await?;
    /// outbox.enqueue(&mut tx, &event).await?;
    /// assert_eq!(outbox.enqueued(&mut tx).await?.len(), 1);
    /// tx.rollback().await?; // the test leaves nothing behind
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Database errors abort the transaction.
    pub async fn enqueued(&self, conn: &mut PgConnection) -> Result<Vec<Envelope>, sqlx::Error> {
        self.written(conn, true).await
    }

    /// Returns up to [`MAX_ENQUEUED`] unpublished events visible to this connection, in order, excluding scheduled
    /// events and dead letters.
    ///
    /// Intended for tests, like [`Outbox::enqueued`], but also works after commit.
    ///
    /// # Errors
    /// The database error.
    pub async fn pending(&self, conn: &mut PgConnection) -> Result<Vec<Envelope>, sqlx::Error> {
        self.written(conn, false).await
    }

    async fn written(&self, conn: &mut PgConnection, own_only: bool) -> Result<Vec<Envelope>, sqlx::Error> {
        let sql = self.schema().sql(include_str!("sql/enqueued.sql"));
        let rows =
            sqlx::query(AssertSqlSafe(sql)).persistent(false).bind(own_only).bind(MAX_ENQUEUED).fetch_all(conn).await?;
        rows.iter().map(|row| Ok(row::claimed(row)?.envelope)).collect()
    }
}
