//! The statements that delete rows from one of the application's tables, after they were copied into the outbox.
//!
//! A record in `capture_copied` is due once it is older than the table's retention. [`Target::inspect`] reads what
//! would prevent a clean-up of the table. If the caller finds no problem there, [`Target::delete_due`] deletes due
//! records together with the rows whose unique keys they list.

use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use sqlx::postgres::types::Oid;
use sqlx::{AssertSqlSafe, Connection as _, FromRow, PgConnection, Postgres, Row as _, Transaction};

use crate::db::schema::{SchemaName, filled};
use crate::db::statement;
use crate::wal::TableMapping;
use crate::wal::error::CaptureError;
use crate::wal::replication::WalSender;

/// The maximum number of keys in a record. A clean-up transaction takes whole records until it has at least this many
/// keys, so it can delete almost twice as many rows.
pub(super) const MAX_KEYS: u16 = 1000;

/// A source table with a retention, as the catalog describes it.
pub(super) struct Target<'a> {
    schema: &'a SchemaName,
    table: &'a TableMapping,
    oid: Oid,
    is_partitioned: bool,
    /// The SQL type of each key column.
    key_types: Vec<String>,
    /// Why no role can clean up the table, such as a key without a unique index.
    pub(super) table_problem: Option<String>,
    /// Why the current role cannot clean up the table, such as a missing privilege.
    pub(super) role_problem: Option<String>,
    /// Whether the current role has a relay's privileges, as opposed to an operator's or a reader's.
    pub(super) is_relay_role: bool,
    /// Whether the current role may read `capture_copied`.
    can_read_records: bool,
}

impl<'a> Target<'a> {
    /// Reads the table's description from the catalog. Returns `None` if the table does not exist.
    pub(super) async fn inspect(
        transaction: &mut PgConnection,
        schema: &'a SchemaName,
        table: &'a TableMapping,
    ) -> sqlx::Result<Option<Self>> {
        let name = TableName::of(table);
        let query = statement::query(include_str!("../sql/cleanup_inspect.sql"))
            .bind(schema.as_str())
            .bind(name.schema)
            .bind(name.table)
            .bind(table.retention_key_columns());
        let Some(row) = query.fetch_optional(transaction).await? else { return Ok(None) };

        Ok(Some(Self {
            schema,
            table,
            oid: row.try_get("oid")?,
            is_partitioned: row.try_get("is_partitioned")?,
            key_types: row.try_get("types")?,
            table_problem: row.try_get("problem")?,
            role_problem: row.try_get("denial")?,
            is_relay_role: row.try_get("is_relay")?,
            can_read_records: row.try_get("reads_records")?,
        }))
    }

    /// Deletes the oldest records that are due, and then their source rows. Deletes nothing unless `wal_sender`, the
    /// server process that streams to this relay, still holds the replication slot.
    ///
    /// Call it only if there is neither a `table_problem` nor a `role_problem`.
    pub(super) async fn delete_due(
        &self,
        transaction: &mut PgConnection,
        wal_sender: &WalSender,
    ) -> sqlx::Result<Deleted> {
        let taken: Taken = statement::query_as(self.sql(include_str!("../sql/cleanup_take.sql")))
            .bind(self.oid)
            .bind(self.retention_seconds())
            .bind(i64::from(MAX_KEYS))
            .bind(self.table.retention_key_columns())
            .bind(wal_sender.pid)
            .bind(wal_sender.server_started)
            .fetch_one(&mut *transaction)
            .await?;
        let reached_limit = taken.key_count >= i64::from(MAX_KEYS);
        let Some(keys) = taken.keys else { return Ok(Deleted { rows: 0, reached_limit }) };

        let result = statement::query(AssertSqlSafe(self.delete_sql())).bind(keys).execute(transaction).await?;
        Ok(Deleted { rows: result.rows_affected(), reached_limit })
    }

    /// Builds the statement that deletes each row `t` whose key columns equal the members of one JSON object `k.key`.
    fn delete_sql(&self) -> String {
        let mut conditions = Vec::new();
        for (column, sql_type) in self.table.retention_key_columns().into_iter().zip(&self.key_types) {
            conditions.push(format!(
                "t.{} = (k.key ->> {})::{sql_type}",
                escape_identifier(column),
                escape_literal(column)
            ));
        }
        let matches = conditions.join(" AND ");

        // Without `ONLY`, the statement would also delete from tables that inherit from this one. The unique index does
        // not cover those, so a key could match a row that was never copied. It does cover partitions.
        let only = if self.is_partitioned { "" } else { "ONLY " };
        let table = format!("{only}{}", self.table.quoted_name());

        let template = self.schema.sql(include_str!("../sql/cleanup_delete.sql"));
        let placeholders = [("{table}", table.as_str()), ("{matches}", matches.as_str())];
        filled(&template, &placeholders)
    }

    /// Saves the reason why [`delete_due`](Self::delete_due) failed in the table's oldest record. The next successful
    /// clean-up deletes that record, and the reason with it.
    pub(super) async fn save_failure(&self, transaction: &mut PgConnection, reason: &str) -> sqlx::Result<()> {
        statement::query(self.sql(include_str!("../sql/cleanup_failure_save.sql")))
            .bind(self.oid)
            .bind(reason)
            .execute(transaction)
            .await?;
        Ok(())
    }

    /// Returns the stored reason, if there is one and the current role may read it.
    pub(super) async fn saved_failure(&self, transaction: &mut PgConnection) -> sqlx::Result<Option<String>> {
        if !self.can_read_records {
            return Ok(None);
        }

        // The query returns no row if no record is due, and NULL if the oldest record holds no failure.
        let failure: Option<Option<String>> =
            statement::query_scalar(self.sql(include_str!("../sql/cleanup_failure.sql")))
                .bind(self.oid)
                .bind(self.retention_seconds())
                .fetch_optional(transaction)
                .await?;
        Ok(failure.flatten())
    }

    /// Substitutes the outbox's schema into a statement.
    fn sql(&self, template: &str) -> AssertSqlSafe<Arc<str>> {
        AssertSqlSafe(self.schema.sql(template))
    }

    /// Only tables with a retention are inspected. For any other, this would bind NULL, and no record would be due.
    fn retention_seconds(&self) -> Option<f64> {
        self.table.retention.as_ref().map(Duration::as_secs_f64)
    }
}

/// The result of one clean-up transaction.
pub(super) struct Deleted {
    pub(super) rows: u64,
    /// Whether the transaction reached [`MAX_KEYS`], so that more rows may be due.
    pub(super) reached_limit: bool,
}

/// The records that one clean-up transaction has removed.
#[derive(FromRow)]
struct Taken {
    key_count: i64,
    /// The keys of the rows to delete, as a JSON array, or `None` if there are none. Keys that were recorded under an
    /// earlier `retention_key` setting are left out, because they may not be unique.
    keys: Option<String>,
}

/// The unquoted parts of a source table's name.
pub(super) struct TableName<'a> {
    pub(super) schema: &'a str,
    pub(super) table: &'a str,
}

impl<'a> TableName<'a> {
    pub(super) fn of(mapping: &'a TableMapping) -> Self {
        // Validating the configuration has ensured that the name has the form `schema.table`.
        let (schema, table) = mapping.name.split_once('.').unwrap_or_default();
        Self { schema, table }
    }
}

/// Begins a transaction with short timeouts. The server ends the session if the transaction is idle for `idle_timeout`.
pub(super) async fn begin(conn: &mut PgConnection, idle_timeout: Duration) -> sqlx::Result<Transaction<'_, Postgres>> {
    let sql = include_str!("../sql/cleanup_begin.sql").replace("{idle_ms}", &idle_timeout.as_millis().to_string());
    conn.begin_with(AssertSqlSafe(sql)).await
}

/// Makes the connection usable again after `error` ended a transaction. Fails unless the error is a [`Refusal`].
pub(super) async fn recover_from_refusal(conn: &mut PgConnection, error: sqlx::Error) -> Result<Refusal, CaptureError> {
    let refusal = Refusal::try_from(error)?;

    // Dropping a transaction only queues its rollback. The ping sends it.
    conn.ping().await?;
    Ok(refusal)
}

/// An error that the server reported. Unlike other errors, it leaves the connection in a known state.
pub(super) struct Refusal {
    pub(super) message: String,
}

impl TryFrom<sqlx::Error> for Refusal {
    type Error = CaptureError;

    fn try_from(error: sqlx::Error) -> Result<Self, CaptureError> {
        match error {
            sqlx::Error::Database(error) => Ok(Self { message: error.message().to_owned() }),
            other => Err(other.into()),
        }
    }
}
