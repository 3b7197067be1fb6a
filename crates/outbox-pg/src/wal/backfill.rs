//! The backfill: copies the rows that the source tables already hold, when `wal init` turns capture on.
//!
//! The rows are read on the replication connection, in the snapshot at which the new slot starts. Each row is therefore
//! either backfilled or streamed later, but never both. All of them are inserted in the caller's one transaction on the
//! ordinary connection.
//!
//! Rows with equal values in the ordering column are copied in physical order, which is usually insertion order.

use std::sync::Arc;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};

use super::batch::Batch;
use super::cleanup::Recorder;
use super::config::{CaptureConfig, TableMapping};
use super::error::{CaptureError, Result};
use super::event::Origin;
use super::mapping::{MissingColumns, RowMapper};
use super::parts::{Parts, is_caused_by_event};
use super::protocol::response;
use super::replication::ReplicationSession;
use super::writer::insert_sql;
use crate::db::schema::{SchemaName, filled};
use crate::db::statement;

/// The settings of [`Start::Backfill`](super::Start::Backfill), with the outbox that receives the rows.
pub(super) struct Backfill<'a> {
    pub(super) schema: &'a SchemaName,
    pub(super) config: &'a CaptureConfig,
    pub(super) order_by: &'a str,
    pub(super) since: Option<&'a str>,
}

impl Backfill<'_> {
    /// Runs the backfill queries with `LIMIT 0`, to find a wrong column, value or privilege before the slot is created.
    pub(super) async fn validate(&self, replication: &mut ReplicationSession) -> Result<()> {
        for table in &self.config.tables {
            replication.connection.execute(&self.select(table, "0")).await?;
        }
        Ok(())
    }

    /// Copies one table after another, reports the running total after each batch, and returns the total. `replication`
    /// must have just created the slot, and left the transaction with its snapshot open.
    pub(super) async fn copy(
        &self,
        replication: &mut ReplicationSession,
        transaction: &mut PgConnection,
        mut progress: impl FnMut(u64),
    ) -> Result<u64> {
        let sql = insert_sql(self.schema, self.config, include_str!("sql/backfill_permit.sql"));
        let mut batch = Batch::default();
        let mut recorder = Recorder::new(self.schema, self.config);

        // Existing rows have no place in the stream and no known commit time. They are numbered instead, in
        // `position.items_done`, and all get the time at which the backfill connected.
        let mut origin = Origin { commit_time: replication.wal_sender.connected_at, ..Origin::default() };

        for table in &self.config.tables {
            let description = replication.connection.start_query(&self.select(table, "ALL")).await?;
            let mapper = RowMapper::new(table, &response::columns(&description)?, MissingColumns::Refuse)?;

            while let Some(row) = replication.connection.next_row().await? {
                origin.position.items_done += 1;
                mapper.push_row(&response::values(&row)?, origin, &mut batch)?;
                if batch.is_full(self.config) {
                    insert(transaction, &sql, &mut batch, &mut recorder).await?;
                    progress(origin.position.items_done.unsigned_abs());
                }
            }
        }

        insert(transaction, &sql, &mut batch, &mut recorder).await?;
        // This ends the snapshot's transaction. The caller commits the inserted events.
        replication.connection.execute("COMMIT").await?;
        Ok(origin.position.items_done.unsigned_abs())
    }

    /// Builds the query for one table. Names and the `since` value are escaped, because a replication connection cannot
    /// bind parameters.
    fn select(&self, table: &TableMapping, limit: &str) -> String {
        let columns = table.columns().into_iter().map(escape_identifier).collect::<Vec<_>>().join(", ");
        let order_by = escape_identifier(self.order_by);
        let filter = match self.since {
            Some(since) => format!("{order_by} >= {}", escape_literal(since)),
            None => "true".to_owned(),
        };

        let placeholders = [
            ("{columns}", columns.as_str()),
            ("{table}", &table.quoted_name()),
            ("{filter}", &filter),
            ("{order_by}", &order_by),
            ("{limit}", limit),
        ];
        filled(&self.schema.sql(include_str!("sql/backfill_select.sql")), &placeholders)
    }
}

/// Inserts the batch and empties it. Also records the keys of its rows, so that source clean-up can delete the rows
/// after their retention.
async fn insert(
    transaction: &mut PgConnection,
    sql: &Arc<str>,
    batch: &mut Batch,
    recorder: &mut Recorder<'_>,
) -> Result<()> {
    // Normally the whole batch is one part. If the server rejects a value, `Parts` splits the batch until it has found
    // that event, and replaces it with an unpublishable one.
    let mut parts = Parts::of(batch);
    while let Some(range) = parts.next_range() {
        // The savepoint keeps the transaction usable if the server rejects a value.
        let mut savepoint = transaction.begin().await?;
        let query = batch.bind_columns(statement::query(AssertSqlSafe(Arc::clone(sql))), range.clone());
        match query.execute(&mut *savepoint).await.map_err(CaptureError::from) {
            Ok(_) => savepoint.commit().await?,
            Err(error) if is_caused_by_event(&error, batch, &range) => {
                parts.halve_or_replace_event(batch, range, &error);
                savepoint.rollback().await?;
            }
            Err(error) => return Err(error),
        }
    }

    // A failure to record the keys only means that the rows are kept. Warn when it begins, not for every batch.
    let was_failing = recorder.failure().is_some();
    recorder.record(transaction, batch, 0..batch.len()).await?;
    if !was_failing && let Some(error) = recorder.failure() {
        tracing::warn!(%error, "source clean-up failed; the backfill continues");
    }

    batch.clear();
    Ok(())
}
