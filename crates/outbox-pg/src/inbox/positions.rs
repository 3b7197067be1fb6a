//! The record of how far a consumer has stored each subscription, and of the gaps in it.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use outbox_core::{Deletion, Position, Span, StoreError};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Postgres, Row as _};
use tokio::time::Instant;
use uuid::Uuid;

use super::access::{if_accessible, lock};
use super::gap::Gap;
use crate::SchemaName;
use crate::admin::operator::Operator;
use crate::db::error::store_error;
use crate::db::schema::filled;
use crate::db::session;

/// The table `positions` beside a [`LocalQueue`](super::LocalQueue). It is part of the storage of the
/// `outbox-consumer` crate.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct Positions {
    schema: SchemaName,
}

/// Identifies a subscription in [`Positions`].
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct SubscriptionKey {
    /// Derived from `name`, which can be too long for an index.
    pub id: Uuid,
    pub name: String,
}

/// The spans over which a subscription's positions are to advance.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct Advance<'a> {
    pub subscription: &'a SubscriptionKey,
    /// At most one per partition.
    pub spans: &'a [Span],
}

impl Advance<'_> {
    /// Returns `positions_advance.sql`, with parameters that start at number `first`.
    pub(super) fn sql(schema: &SchemaName, first: usize) -> String {
        let names = ["{id}", "{name}", "{partitions}", "{froms}", "{untils}"];
        let numbers: Vec<String> = (first..first + names.len()).map(|number| format!("${number}")).collect();
        let parameters: Vec<(&str, &str)> = names.into_iter().zip(numbers.iter().map(String::as_str)).collect();
        filled(&schema.sql(include_str!("sql/positions_advance.sql")), &parameters)
    }

    /// Binds the parameters of [`sql`](Self::sql).
    pub(super) fn bind(self, query: Query<'_, Postgres, PgArguments>) -> Query<'_, Postgres, PgArguments> {
        let column = |value: fn(&Span) -> String| self.spans.iter().map(value).collect::<Vec<_>>();
        query
            .bind(self.subscription.id)
            .bind(&self.subscription.name)
            .bind(column(|span| span.partition.clone()))
            .bind(column(|span| array(span.from)))
            .bind(column(|span| array(span.until)))
    }
}

impl Positions {
    #[must_use]
    pub const fn new(schema: SchemaName) -> Self {
        Self { schema }
    }

    /// Whether the local queue exists, but this table is missing or the role lacks a privilege on it.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn is_unusable(&self, conn: &mut PgConnection) -> Result<bool, StoreError> {
        let query = sqlx::query(include_str!("sql/positions_unusable.sql")).bind(self.schema.as_str());
        let row = session::fetch_one(conn, query).await.map_err(|error| store_error("checking the positions", error));
        row.map(|(is_unusable,)| is_unusable)
    }

    /// Implements [`LocalQueue::advance`](super::LocalQueue::advance). `consumer` is the name in the schema `inbox`.
    pub(super) async fn advance(
        &self,
        conn: &mut PgConnection,
        advance: Advance<'_>,
        ends_read_at: Instant,
        inbox: &SchemaName,
        consumer: &str,
    ) -> Result<Vec<(String, Position)>, StoreError> {
        let id = advance.subscription.id;
        let expire = self.schema.sql(include_str!("sql/positions_expire.sql"));
        let expire = sqlx::query(AssertSqlSafe(filled(&expire, &[("{inbox}", inbox.quoted())])));
        let ends = advance.spans.iter().filter_map(|span| Some((span.partition.as_str(), array(span.end?))));
        let (partitions, ends): (Vec<&str>, Vec<String>) = ends.unzip();
        let limit = sqlx::query(AssertSqlSafe(self.schema.sql(include_str!("sql/positions_limit.sql"))));
        let check = self.schema.sql(include_str!("sql/positions_check.sql"));
        let check = sqlx::query(AssertSqlSafe(filled(&check, &[("{advance}", &Advance::sql(&self.schema, 2))])));
        let run = async {
            let mut tx = lock(conn, &self.schema).await?;
            tx.execute(expire.bind(id).bind(consumer).persistent(false)).await?;
            // Measure this after `BEGIN`, which sets `now()`, so that the ends never seem newer than they are.
            let age = ends_read_at.elapsed().as_secs_f64();
            tx.execute(limit.bind(id).bind(partitions).bind(ends).bind(age).persistent(false)).await?;
            let rows = tx.fetch_all(advance.bind(check.bind(self.schema.as_str())).persistent(false)).await?;
            tx.commit().await?;
            rows.iter().map(|row| Ok((row.try_get(0)?, parse(row.try_get(1)?)?))).collect::<sqlx::Result<_>>()
        };
        run.await.map_err(|error| store_error("recording the broker's position", error))
    }

    /// Records the deletions that affect unread messages and are not recorded yet.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn record_gaps(
        &self,
        conn: &mut PgConnection,
        subscription: &SubscriptionKey,
        deletions: &[Deletion],
    ) -> Result<(), StoreError> {
        let read = sqlx::query_as(AssertSqlSafe(self.schema.sql(include_str!("sql/positions_read.sql"))));
        let run = async {
            let mut tx = lock(conn, &self.schema).await?;
            let rows: Vec<(String, String, Option<String>)> =
                read.bind(subscription.id).persistent(false).fetch_all(&mut *tx).await?;
            let mut known = HashMap::new();
            for (partition, stored, reported) in rows {
                known.insert(partition, (Some(parse(&stored)?), reported.as_deref().map(parse).transpose()?));
            }
            for deletion in deletions {
                let (stored, reported) = known.get(&deletion.partition).copied().unwrap_or_default();
                let Some(from) = first_unreported(deletion, stored, reported) else { continue };
                let record = sqlx::query(AssertSqlSafe(self.schema.sql(include_str!("sql/gaps_record.sql"))));
                let record = record.bind(subscription.id).bind(&subscription.name).bind(&deletion.partition);
                let record = record.bind(array(from)).bind(array(deletion.until)).bind(deletion.is_certain);
                tx.execute(record.persistent(false)).await?;
            }
            tx.commit().await
        };
        run.await.map_err(|error| store_error("recording a gap", error))
    }

    /// Returns the gaps of all subscriptions that no operator has acknowledged, the oldest first.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn gaps(&self, conn: &mut PgConnection) -> Result<Vec<Gap>, StoreError> {
        self.read_gaps(conn).await.map_err(|error| store_error("reading the gaps", error))
    }

    async fn read_gaps(&self, conn: &mut PgConnection) -> sqlx::Result<Vec<Gap>> {
        let query = sqlx::query(AssertSqlSafe(self.schema.sql(include_str!("sql/gaps_list.sql"))));
        let rows: Vec<(String, String, String, String, bool, i64)> = session::fetch_all(conn, query).await?;
        let mut gaps = Vec::new();
        for (subscription, partition, from, until, is_certain, micros) in rows {
            let found_at = SystemTime::UNIX_EPOCH + Duration::from_micros(micros.unsigned_abs());
            gaps.push(Gap {
                subscription,
                partition,
                from: parse(&from)?,
                until: parse(&until)?,
                is_certain,
                found_at,
            });
        }
        Ok(gaps)
    }

    /// Acknowledges all gaps, with an entry in the audit log, and returns them.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn acknowledge_gaps(&self, conn: &mut PgConnection, operator: &Operator) -> Result<Vec<Gap>, StoreError> {
        let query = sqlx::query(AssertSqlSafe(self.schema.sql(include_str!("sql/gaps_acknowledge.sql"))));
        let run = async {
            let mut tx = lock(conn, &self.schema).await?;
            let gaps = self.read_gaps(&mut tx).await?;
            if !gaps.is_empty() {
                let texts: serde_json::Value = gaps.iter().map(Gap::to_string).collect();
                let query = query.bind(&operator.os_user).bind(&operator.reason).bind(texts.to_string());
                tx.execute(query.bind(i64::try_from(gaps.len()).unwrap_or(i64::MAX)).persistent(false)).await?;
            }
            tx.commit().await.map(|()| gaps)
        };
        run.await.map_err(|error| store_error("acknowledging the gaps", error))
    }
}

/// Whether the server has a standby that commits do not wait for, so that a failover can lose some.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn has_asynchronous_standby(conn: &mut PgConnection) -> Result<bool, StoreError> {
    let row = session::fetch_one(conn, sqlx::query(include_str!("sql/positions_standbys.sql"))).await;
    row.map(|(found,)| found).map_err(|error| store_error("looking for standbys", error))
}

/// Returns where the deletion's loss starts, leaving out an earlier gap that ended at `reported`. A gap that ended
/// beyond the deletion belongs to a partition that has since been recreated.
fn first_unreported(deletion: &Deletion, stored: Option<Position>, reported: Option<Position>) -> Option<Position> {
    let lost = deletion.first_lost(stored)?;
    let first = reported.filter(|reported| *reported <= deletion.until).map_or(lost, |reported| lost.max(reported));
    (first < deletion.until).then_some(first)
}

/// Returns the text form of a `numeric[]`. PostgreSQL orders such arrays as [`Position`] does.
fn array(position: Position) -> String {
    match position.sequence() {
        Some(sequence) => format!("{{{},{sequence}}}", position.number()),
        None => format!("{{{}}}", position.number()),
    }
}

/// Parses an array whose elements are joined with `-`.
fn parse(text: &str) -> sqlx::Result<Position> {
    let number = |digits: &str| digits.parse::<u64>().map_err(|error| sqlx::Error::Decode(error.into()));
    match text.split_once('-') {
        Some((time, sequence)) => Ok(Position::timed(number(time)?, number(sequence)?)),
        None => number(text).map(Position::new),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_part_of_a_deletion_is_left_out() {
        let deletion = Deletion::new("", None, Position::new(8), true);
        for (reported, first) in
            [(None, Some(3)), (Some(2), Some(3)), (Some(5), Some(5)), (Some(8), None), (Some(9), Some(3))]
        {
            let found = first_unreported(&deletion, Some(Position::new(3)), reported.map(Position::new));
            assert_eq!(found, first.map(Position::new), "{reported:?}");
        }
    }
}
