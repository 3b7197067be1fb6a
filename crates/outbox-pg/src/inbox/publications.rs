//! Reads a producer's published events from its history, so that `inbox verify` can look for them in a consumer's
//! inbox.

use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt as _;
use outbox_core::EventId;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, PgTransaction, Row as _};

use super::identity::EventIdentity;
use crate::SchemaName;
use crate::admin::operator::{Selector, begin_read_only, system_time};
use crate::db::error::QueryError;
use crate::db::statement;

/// One pass over the history, in no particular order. It reads from a cursor, so all pages share one snapshot.
#[derive(Debug)]
pub struct Publications<'a>(PgTransaction<'a>);

impl<'a> Publications<'a> {
    /// Opens a cursor over the published events that `selector` matches.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn open(
        conn: &'a mut PgConnection,
        schema: &SchemaName,
        selector: &Selector,
        statement_timeout: Duration,
    ) -> Result<Self, QueryError> {
        let mut tx = begin_read_only(conn, statement_timeout).await?;
        // These plan the cursor for reading all rows, and let the transaction idle while each page is looked up.
        tx.execute(sqlx::raw_sql(include_str!("sql/verify_settings.sql"))).await?;

        let sql = AssertSqlSafe(Selector::sql(schema, include_str!("sql/verify_declare.sql")));
        tx.execute(statement::query_with(sql, filter_arguments(selector)?)).await?;
        Ok(Self(tx))
    }

    /// Returns the next events, or none at the end.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn next_page(&mut self) -> sqlx::Result<Vec<Publication>> {
        // A row may have a payload, so the rows are decoded one at a time.
        let mut rows = self.0.fetch(sqlx::raw_sql(include_str!("sql/verify_fetch.sql")));
        let mut page = Vec::new();
        while let Some(row) = rows.try_next().await? {
            page.push(Publication::decode(&row)?);
        }
        Ok(page)
    }
}

/// An event that the producer has published.
#[derive(Debug, Clone)]
pub struct Publication {
    /// The ID under which an inbox records it.
    pub event_id: EventId,
    /// The kind of entity that it is about.
    pub aggregate_type: String,
    /// The entity that it is about.
    pub aggregate_id: String,
    /// What happened.
    pub event_type: String,
    /// When it was last published.
    pub published_at: SystemTime,
    /// When the event was originally created. This is set only if it has been replayed.
    ///
    /// A replay replaces `published_at`, so this is the best estimate of when the event was first published.
    pub replayed_from: Option<SystemTime>,
    /// What an inbox compares of it.
    pub identity: EventIdentity,
}

impl Publication {
    /// Decodes a row of the cursor in `verify_declare.sql`.
    fn decode(row: &PgRow) -> sqlx::Result<Self> {
        let event_id = row.try_get(0)?;
        let names: [&str; 3] = [row.try_get(1)?, row.try_get(2)?, row.try_get(3)?];
        let created_at = system_time(row.try_get(6)?);
        let payload: Vec<u8> = row.try_get(7)?;

        Ok(Self {
            event_id,
            identity: EventIdentity::new(event_id, names, Some(created_at), &payload),
            aggregate_type: row.try_get(1)?,
            aggregate_id: row.try_get(2)?,
            event_type: row.try_get(3)?,
            published_at: system_time(row.try_get(4)?),
            replayed_from: row.try_get::<Option<i64>, _>(5)?.map(system_time),
        })
    }
}

/// Binds a selector's conditions for a statement without paging.
///
/// The conditions start at `$3`, after two parameters for paging. Those must be bound, although they are not read.
pub(super) fn filter_arguments(selector: &Selector) -> sqlx::Result<PgArguments> {
    let unused_after_id = 0;
    let unused_row_limit = 0;
    selector.arguments(unused_after_id, unused_row_limit)
}
