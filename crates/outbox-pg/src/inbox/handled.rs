//! The record of which event types any version of a consumer handles.
//!
//! During a rolling deploy, a replica can get an event whose handler only other replicas have. It must not skip that
//! event. Each replica therefore records its handled types periodically. A type stays live for a while after that, and
//! its events wait for a replica that has the handler.

use std::time::Duration;

use outbox_core::{StoreError, TypeNames};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use super::access::begin_locked;
use crate::SchemaName;
use crate::db::error::store_error;
use crate::db::{session, statement};

/// The table `handled_types` beside a consumer's queue. It is part of the storage of the
/// `outbox-consumer` crate.
#[derive(Debug, Clone)]
pub struct HandledTypes {
    schema: SchemaName,
    /// For how long a type is live after it was last recorded.
    wait: Duration,
}

impl HandledTypes {
    /// Creates a handle to the table in `schema`. A type is live for `wait` after it was last recorded.
    #[must_use]
    pub const fn new(schema: SchemaName, wait: Duration) -> Self {
        Self { schema, wait }
    }

    /// Durably marks the `handled` types as live, and forgets the `removed` ones that are not.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn record(
        &self,
        conn: &mut PgConnection,
        handled: &[TypeNames],
        removed: &[TypeNames],
    ) -> Result<(), StoreError> {
        let (handled_aggregate_types, handled_event_types): (Vec<&str>, Vec<&str>) = handled.iter().copied().unzip();
        let (removed_aggregate_types, removed_event_types): (Vec<&str>, Vec<&str>) = removed.iter().copied().unzip();
        let query = statement::query(AssertSqlSafe(self.schema.sql(include_str!("sql/handled_record.sql"))))
            .bind(handled_aggregate_types)
            .bind(handled_event_types)
            .bind(removed_aggregate_types)
            .bind(removed_event_types)
            .bind(self.wait.as_secs_f64());

        let record = async {
            let mut tx = begin_locked(conn, &self.schema).await?;
            tx.execute(query).await?;
            tx.commit().await
        };
        record.await.map_err(|error| store_error("recording the handled types", error))
    }

    /// Ends the wait for a type's handler, until a replica records the type again. Returns whether the type is known.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn expire(&self, conn: &mut PgConnection, names: (&str, &str)) -> Result<bool, StoreError> {
        let (aggregate_type, event_type) = names;
        let query = statement::query(AssertSqlSafe(self.schema.sql(include_str!("sql/handled_expire.sql"))))
            .bind(aggregate_type)
            .bind(event_type);

        let expired: Vec<(bool,)> =
            session::fetch_all(conn, query).await.map_err(|error| store_error("expiring a handler", error))?;
        Ok(!expired.is_empty())
    }

    /// Returns the recorded types.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn list(&self, conn: &mut PgConnection) -> Result<Vec<HandledType>, StoreError> {
        self.read(conn).await.map_err(|error| store_error("reading the handled types", error))
    }

    async fn read(&self, conn: &mut PgConnection) -> sqlx::Result<Vec<HandledType>> {
        let query = sqlx::raw_sql(AssertSqlSafe(self.schema.sql(include_str!("sql/handled_list.sql"))));
        let rows = conn.fetch_all(query).await?;
        rows.iter().map(|row| self.decode(row)).collect()
    }

    fn decode(&self, row: &PgRow) -> sqlx::Result<HandledType> {
        let seconds_since_recorded: f64 = row.try_get(2)?;
        Ok(HandledType {
            aggregate_type: row.try_get(0)?,
            event_type: row.try_get(1)?,
            is_live: seconds_since_recorded <= self.wait.as_secs_f64(),
        })
    }
}

/// An event type for which some version of the consumer has a handler.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HandledType {
    /// The aggregate type.
    pub aggregate_type: String,
    /// The event type.
    pub event_type: String,
    /// Whether a replica with the handler has run recently.
    pub is_live: bool,
}
