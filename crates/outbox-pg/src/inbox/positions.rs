//! The table `positions`, which records how far a consumer has stored each partition of its subscriptions.
//!
//! A `Watermark` is the row with one partition's position. Comparing the table with the broker shows that the database
//! has lost acknowledged messages, or that the broker has deleted unread ones.
//!
//! A position belongs to one of the broker's logs, such as a stream or topic. If that is recreated, it is a new log
//! with another identity, in which the old position means nothing.
//!
//! Normally the statement that stores a batch also advances the positions. It cannot if a partition has no row yet, if
//! the batch starts beyond the position, or if it comes from a new log. The consumer then decides what to do, in
//! [`Positions::revise`].
//!
//! It may decide on a `Jump`, which moves a position past messages that were not stored. The skipped range is a gap,
//! and stays in the partition's row until an operator acknowledges it.
//!
//! # Cases
//!
//! | What happened | The consumer |
//! |---|---|
//! | The database restarted, failed over or was restored | Receives the lost messages again |
//! | The subscription was deleted or renamed, or the server got another address | Continues at the stored position |
//! | Another client moved the subscription ahead | Follows it, and reports a possible gap |
//! | The stream or topic was recreated | Reads it from the beginning, and reports a possible gap |
//! | The consumer changed servers | Starts as a new one, and reports a possible gap within 30 s of receiving there |
//! | The broker's retention, a purge or trimming deleted unread messages | Reports a gap |

use outbox_core::StoreError;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Postgres, Row as _};

use super::access::begin_locked;
use super::gap::{FORMER_PREFIX, Gap};
use super::gap_queries;
use super::position_text::{parse_position, to_array_literal};
use super::row::column;
use super::watermarks::{Revision, SubscriptionKey, Watermark, Watermarks};
use crate::SchemaName;
use crate::admin::operator::Operator;
use crate::db::error::store_error;
use crate::db::{session, statement};

/// The table `positions`. It shares its schema with the consumer's [`LocalQueue`](super::queue::LocalQueue). The
/// `outbox-consumer` crate uses it.
#[derive(Debug, Clone)]
pub struct Positions {
    schema: SchemaName,
}

impl Positions {
    /// Creates a handle to the table in `schema`.
    #[must_use]
    pub const fn new(schema: SchemaName) -> Self {
        Self { schema }
    }

    /// Reads all watermarks, passes them to `decide`, and stores the watermarks and jumps that it returns. No other
    /// process of the consumer can change the watermarks meanwhile.
    ///
    /// # Errors
    /// Returns the database error. The revision may have been stored.
    pub async fn revise(
        &self,
        conn: &mut PgConnection,
        subscription: &SubscriptionKey,
        decide: impl FnOnce(Watermarks) -> Revision,
    ) -> Result<(), StoreError> {
        self.try_revise(conn, subscription, decide)
            .await
            .map_err(|error| store_error("recording the broker's position", error))
    }

    async fn try_revise(
        &self,
        conn: &mut PgConnection,
        subscription: &SubscriptionKey,
        decide: impl FnOnce(Watermarks) -> Revision,
    ) -> sqlx::Result<()> {
        let mut tx = begin_locked(conn, &self.schema).await?;

        let current = self.read_watermarks(&mut tx).await?;
        let revision = decide(current);

        if !revision.watermarks.is_empty() {
            self.write_watermarks(&mut tx, subscription, &revision.watermarks).await?;
        }

        for jump in &revision.jumps {
            gap_queries::record(&mut tx, &self.schema, subscription, jump).await?;
        }

        tx.commit().await
    }

    async fn read_watermarks(&self, tx: &mut PgConnection) -> sqlx::Result<Watermarks> {
        let rows = tx.fetch_all(self.query(include_str!("sql/positions_read.sql"))).await?;
        let watermarks = rows.iter().map(decode_watermark).collect::<sqlx::Result<Vec<Watermark>>>()?;

        // `server` identifies the database server, and changes with every restart, failover and restore.
        let row = tx.fetch_one(self.query(include_str!("sql/positions_server.sql")).bind(self.schema.as_str())).await?;
        Ok(Watermarks { rows: watermarks, server: row.try_get(0)? })
    }

    /// Upserts the watermarks by subscription name and partition. A watermark can have a former name of `subscription`,
    /// because a new log resets the positions under those names too.
    ///
    /// The table's key has an ID in place of the name. `subscription.id` is used only for a name that is new to it.
    async fn write_watermarks(
        &self,
        tx: &mut PgConnection,
        subscription: &SubscriptionKey,
        watermarks: &[Watermark],
    ) -> sqlx::Result<()> {
        let query = self
            .query(include_str!("sql/positions_write.sql"))
            .bind(subscription.id)
            .bind(column(watermarks, |watermark| watermark.partition.as_str()))
            .bind(column(watermarks, |watermark| watermark.subscription.as_str()))
            .bind(column(watermarks, |watermark| to_array_literal(watermark.stored_until)))
            .bind(column(watermarks, |watermark| watermark.server.as_str()))
            .bind(column(watermarks, |watermark| watermark.missing_until.map(to_array_literal)))
            .bind(column(watermarks, |watermark| watermark.log.as_deref()));
        tx.execute(query).await?;
        Ok(())
    }

    /// Returns the watermarks of all subscriptions, including former ones.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn watermarks(&self, conn: &mut PgConnection) -> Result<Vec<Watermark>, StoreError> {
        let read = async {
            let mut tx = session::begin_query(conn).await?;
            let watermarks = self.read_watermarks(&mut tx).await?;
            tx.commit().await?;
            Ok(watermarks.rows)
        };
        read.await.map_err(|error: sqlx::Error| store_error("reading the positions", error))
    }

    /// Records a possible gap for a subscription that the consumer has left. Returns `false` if one was recorded after
    /// `claimed_at`, the time of the last claim in microseconds.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn record_former(
        &self,
        conn: &mut PgConnection,
        former: &SubscriptionKey,
        claimed_at: i64,
    ) -> Result<bool, StoreError> {
        let name = format!("{FORMER_PREFIX}{}", former.name);
        let query = self.query(include_str!("sql/gaps_former.sql")).bind(former.id).bind(name).bind(claimed_at);

        let record = async {
            let mut tx = begin_locked(conn, &self.schema).await?;
            let is_new = query.execute(&mut *tx).await?.rows_affected() > 0;
            tx.commit().await?;
            Ok(is_new)
        };
        record.await.map_err(|error: sqlx::Error| store_error("recording a former subscription", error))
    }

    /// Returns the gaps of all subscriptions that no operator has acknowledged, the oldest first.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn gaps(&self, conn: &mut PgConnection) -> Result<Vec<Gap>, StoreError> {
        gap_queries::list(conn, &self.schema).await.map_err(|error| store_error("reading the gaps", error))
    }

    /// Acknowledges all gaps, with an entry in the table `audit`, and returns them.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn acknowledge_gaps(&self, conn: &mut PgConnection, operator: &Operator) -> Result<Vec<Gap>, StoreError> {
        self.try_acknowledge_gaps(conn, operator).await.map_err(|error| store_error("acknowledging the gaps", error))
    }

    async fn try_acknowledge_gaps(&self, conn: &mut PgConnection, operator: &Operator) -> sqlx::Result<Vec<Gap>> {
        let mut tx = begin_locked(conn, &self.schema).await?;

        let gaps = gap_queries::list(&mut tx, &self.schema).await?;
        if !gaps.is_empty() {
            gap_queries::acknowledge(&mut tx, &self.schema, &gaps, operator).await?;
        }

        tx.commit().await?;
        Ok(gaps)
    }

    fn query(&self, sql: &'static str) -> Query<'static, Postgres, PgArguments> {
        statement::query(AssertSqlSafe(self.schema.sql(sql)))
    }
}

/// Whether the server has a standby that commits do not wait for, so that a failover can lose some.
///
/// # Errors
/// Returns the database error.
pub async fn has_asynchronous_standby(conn: &mut PgConnection) -> Result<bool, StoreError> {
    let query = statement::query(include_str!("sql/positions_standbys.sql"));
    let (found,) = session::fetch_one(conn, query).await.map_err(|error| store_error("looking for standbys", error))?;
    Ok(found)
}

/// Decodes a row of `positions_read.sql`.
fn decode_watermark(row: &PgRow) -> sqlx::Result<Watermark> {
    Ok(Watermark {
        subscription: row.try_get("subscription")?,
        partition: row.try_get("partition")?,
        stored_until: parse_position(row.try_get("stored_until")?)?,
        log: row.try_get("log")?,
        server: row.try_get("server")?,
        missing_until: match row.try_get("missing_until")? {
            Some(text) => Some(parse_position(text)?),
            None => None,
        },
    })
}
