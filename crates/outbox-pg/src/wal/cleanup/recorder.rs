//! Records the unique keys of copied rows in `capture_copied`, in the transaction that copies them.
//!
//! Source clean-up later deletes exactly the rows whose keys are recorded. If recording fails, those rows stay in their
//! table, which loses nothing. A failure must therefore never stop capture.

use std::ops::Range;
use std::time::Duration;

use sqlx::{AssertSqlSafe, Executor as _, PgConnection};
use tokio::time::Instant;

use super::target::{MAX_KEYS, Refusal, TableName};
use crate::db::schema::SchemaName;
use crate::db::statement;
use crate::wal::batch::Batch;
use crate::wal::error::{CaptureError, Result};
use crate::wal::{CaptureConfig, TableMapping};

/// How long recording is skipped after a failure, so that a locked table does not delay every batch.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Records which source rows have been copied.
pub(in crate::wal) struct Recorder<'a> {
    schema: &'a SchemaName,
    config: &'a CaptureConfig,
    /// Set if the latest attempt failed.
    failure: Option<Failure>,
}

impl<'a> Recorder<'a> {
    pub(in crate::wal) const fn new(schema: &'a SchemaName, config: &'a CaptureConfig) -> Self {
        Self { schema, config, failure: None }
    }

    pub(in crate::wal) fn failure(&self) -> Option<&CaptureError> {
        self.failure.as_ref().map(|failure| &failure.error)
    }

    pub(super) fn forget_failure(&mut self) {
        self.failure = None;
    }

    /// Records the rows in `range`, which `transaction` has copied. If the server refuses, the transaction stays usable
    /// and those rows are never deleted. Fails only if the connection does.
    pub(in crate::wal) async fn record(
        &mut self,
        transaction: &mut PgConnection,
        batch: &Batch,
        range: Range<usize>,
    ) -> Result<()> {
        if self.failure.as_ref().is_some_and(|failure| Instant::now() < failure.retry_at) {
            return Ok(());
        }

        let records = self.group_keys(batch, &range);
        if records.is_empty() {
            return Ok(());
        }

        // This sets the savepoint `record`, and a short lock timeout.
        transaction.execute(include_str!("../sql/cleanup_record_begin.sql")).await?;
        self.failure = None;
        if let Err(error) = self.insert(transaction, &records).await {
            let refusal = Refusal::try_from(error)?;
            transaction.execute("ROLLBACK TO SAVEPOINT record").await?;
            self.failure = Some(Failure::new(&refusal.message));
        }

        transaction.execute(include_str!("../sql/cleanup_record_end.sql")).await?;
        Ok(())
    }

    /// Groups the keys of the rows in `range` into records, by table.
    fn group_keys(&self, batch: &Batch, range: &Range<usize>) -> Vec<Record<'a>> {
        let mut records = Vec::new();
        for table in self.config.tables.iter().filter(|table| table.retention.is_some()) {
            let keys: Vec<&str> = batch
                .keys_of_deletable_rows(range.clone())
                .filter(|key| key.table == table.name)
                .map(|key| key.json)
                .collect();

            for chunk in keys.chunks(MAX_KEYS.into()) {
                let count = chunk.len().try_into().unwrap_or(i32::MAX);
                records.push(Record { table, count, keys: format!("[{}]", chunk.join(",")) });
            }
        }
        records
    }

    async fn insert(&self, transaction: &mut PgConnection, records: &[Record<'_>]) -> sqlx::Result<()> {
        for record in records {
            let name = TableName::of(record.table);
            statement::query(AssertSqlSafe(self.schema.sql(include_str!("../sql/cleanup_record.sql"))))
                .bind(name.schema)
                .bind(name.table)
                .bind(record.count)
                .bind(record.table.retention_key_columns())
                .bind(&record.keys)
                .execute(&mut *transaction)
                .await?;
        }
        Ok(())
    }
}

struct Failure {
    error: CaptureError,
    retry_at: Instant,
}

impl Failure {
    fn new(server_message: &str) -> Self {
        let message = format!("source clean-up cannot record copied rows, so they will be kept: {server_message}");
        Self { error: CaptureError::refused(message), retry_at: Instant::now() + RETRY_INTERVAL }
    }
}

/// A row of `capture_copied`: the keys of up to [`MAX_KEYS`] rows of one table.
struct Record<'a> {
    table: &'a TableMapping,
    count: i32,
    /// A JSON array of objects.
    keys: String,
}
