//! Inexpensive queries for backlog and relay ownership.
//!
//! The relays of a route divide its 64 [buckets](outbox_core::Buckets) among themselves, and own them for as long as
//! they renew their leases. Relays compare their routes by a hash, the fingerprint, and only one is in force at a time.

use std::fmt;
use std::time::Duration;

use outbox_core::Condition;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, FromRow, PgConnection, Row as _};
use thiserror::Error;
use uuid::Uuid;

use crate::admin::timestamp::{OptionalMicros, duration};
use crate::db::error::{QueryError, debug_messages};
use crate::db::{session, sqlstate, statement};
use crate::migrate::{self, MigrateError, MigrationStatus};
use crate::{Role, SchemaName};

/// The limit for exact counts. Larger counts are estimated or capped, to bound database load.
pub const COUNT_LIMIT: u64 = 10_000;

/// The `above` with which [`pending`] counts all events, because row ids start at 1.
const ALL_IDS: i64 = 0;

const HAS_OVERDUE_SQL: &str = include_str!("sql/status_overdue.sql");
const TIME_OVERDUE_SQL: &str = include_str!("sql/status_due.sql");

/// A number of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Count {
    /// The number of rows.
    pub rows: u64,
    /// Whether the count is exact, rather than estimated or capped at [`COUNT_LIMIT`].
    pub exact: bool,
}

/// Events that are committed but not yet acknowledged by the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pending {
    /// The count, estimated above [`COUNT_LIMIT`].
    pub count: Count,
    /// The lowest pending row id.
    pub first: Option<i64>,
    /// The time since the first pending event's transaction began, by the database clock.
    pub oldest_age: Option<Duration>,
}

/// The buckets that one relay owns on a route, and the health that it last reported.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouteOwner {
    /// The route's name.
    pub route: String,
    /// The owning relay instance, or `None` for unowned buckets.
    pub owner: Option<Uuid>,
    /// The relay's name, if it is still registered.
    pub name: Option<String>,
    /// The relay's version, if it is still registered.
    pub version: Option<String>,
    /// The number of buckets, out of 64.
    pub buckets: u64,
    /// The time until the lease expires, by the database clock. Zero if it has expired, `None` without a relay.
    pub lease_left: Option<Duration>,
    /// How many owners in a row have died, that is, stopped without releasing a bucket. The maximum over these buckets.
    pub deaths: u32,
    /// The fingerprint of the relay's routes, if it is still registered. The relay is on standby unless this equals
    /// [`Status::in_force`].
    pub fingerprint: Option<String>,
    /// The relay's last health report, or `None` if it sends none or uses a format that this version cannot read.
    pub condition: Option<Condition>,
    /// The age of the health report in `condition`.
    pub report_age: Option<Duration>,
}

/// The backlog and relay ownership of an outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The migration status.
    pub migrations: MigrationStatus,
    /// The owners of each route, including live relays without buckets.
    pub owners: Vec<RouteOwner>,
    /// The fingerprint of the routes that are in force; only relays with this fingerprint may own buckets. `None`
    /// before the first relay has run.
    pub in_force: Option<String>,
    /// Events that are committed but not yet acknowledged by the broker.
    pub pending: Pending,
    /// Scheduled events.
    pub scheduled: Count,
    /// For how long the first scheduled event has been due, or zero.
    pub overdue: Duration,
    /// Failed events that are waiting for their next attempt.
    pub retries: Count,
    /// Failed events that hold up their aggregates.
    pub blocked: Count,
    /// Failed events that are no longer retried.
    pub dead_letters: Count,
}

/// An error from [`status`].
#[derive(Error)]
#[non_exhaustive]
pub enum StatusError {
    /// The schema has pending migrations.
    #[error("schema \"{schema}\" lacks migrations {pending:?}; run `outbox-relay migrate up`")]
    Unprepared {
        /// The schema name.
        schema: String,
        /// The pending versions.
        pending: Vec<i64>,
    },
    /// The schema belongs to another application.
    #[error(transparent)]
    Foreign(MigrateError),
    /// The role lacks a privilege.
    #[error("this role may not read {object}: {grant}")]
    Denied {
        /// The table that could not be read.
        object: &'static str,
        /// Advice on the `GRANT` that fixes the error.
        grant: String,
        /// The database error.
        #[source]
        source: sqlx::Error,
    },
    /// Any other database error.
    #[error("the status could not be read")]
    Database(#[from] sqlx::Error),
}

impl fmt::Debug for StatusError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        debug_messages(self, f)
    }
}

/// Returns the outbox status. Reads about 10,000 rows per table at most and does not block writers.
///
/// # Errors
/// Returns [`StatusError`] if the schema is not an up-to-date outbox, a privilege is missing or a query fails.
pub async fn status(conn: &mut PgConnection, schema: &SchemaName) -> Result<Status, StatusError> {
    let mut tx = session::begin_query(conn).await?;
    let conn = &mut *tx;

    let migrations = migrate::status(conn, schema).await.map_err(error_reading(schema, "_sqlx_migrations"))?;
    if migrations.is_foreign() {
        return Err(StatusError::Foreign(MigrateError::Foreign { schema: schema.quoted().to_owned() }));
    }
    if !migrations.is_current() {
        return Err(StatusError::Unprepared { schema: schema.to_string(), pending: migrations.pending });
    }

    let owners = owners(conn, schema).await.map_err(error_reading(schema, "buckets"))?;
    let in_force = fingerprint_in_force(conn, schema).await.map_err(error_reading(schema, "config_in_force"))?;

    let pending = pending(conn, schema, ALL_IDS).await.map_err(error_reading(schema, "events"))?;
    let scheduled = scheduled(conn, schema).await.map_err(error_reading(schema, "scheduled"))?;
    // This reads the same table, so the previous query has already reported a missing privilege.
    let overdue = overdue(conn, schema).await?;

    let retry_counts = retry_counts(conn, schema).await.map_err(error_reading(schema, "retries"))?;
    let dead_letters = dead_letters(conn, schema).await.map_err(error_reading(schema, "dead_letters"))?;

    tx.commit().await?;
    Ok(Status {
        migrations,
        owners,
        in_force,
        pending,
        scheduled,
        overdue,
        retries: retry_counts.retrying,
        blocked: retry_counts.blocked,
        dead_letters,
    })
}

/// Counts pending events with ids greater than `above`. Pass 0 to count all. A caller that knows [`Pending::first`]
/// from an earlier call can pass an id just below that, to avoid scanning deleted rows that are not yet vacuumed.
///
/// # Errors
/// Returns the database error: `RowNotFound` or SQLSTATE 42P01 if `events` does not exist.
pub async fn pending(conn: &mut PgConnection, schema: &SchemaName, above: i64) -> Result<Pending, QueryError> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/status_pending.sql"))))
        .bind(above)
        .bind(COUNT_LIMIT.cast_signed())
        .bind(schema.as_str());
    let row: PendingRow = session::fetch_one(conn, query).await?;

    // If the count has stopped at its limit, use the estimate instead.
    let counted = capped(row.counted);
    let count = if counted.exact { counted } else { Count { rows: row.estimated, exact: false } };
    Ok(Pending { count, first: row.id, oldest_age: row.age })
}

/// Returns whether any event is pending, or scheduled and due.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn has_work(conn: &mut PgConnection, schema: &SchemaName) -> Result<bool, QueryError> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/status_has_work.sql"))));
    let (has_work,) = session::fetch_one(conn, query).await?;
    Ok(has_work)
}

/// Returns whether a scheduled event has been due for longer than `age`.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn has_overdue(conn: &mut PgConnection, schema: &SchemaName, age: Duration) -> Result<bool, QueryError> {
    let query = statement::query(AssertSqlSafe(schema.sql(HAS_OVERDUE_SQL))).bind(age.as_secs_f64());
    let (has_overdue,) = session::fetch_one(conn, query).await?;
    Ok(has_overdue)
}

/// Returns for how long the first scheduled event has been due, or zero.
pub(crate) async fn overdue(conn: &mut PgConnection, schema: &SchemaName) -> Result<Duration, sqlx::Error> {
    let query = statement::query(AssertSqlSafe(schema.sql(TIME_OVERDUE_SQL)));
    let (micros_due,) = session::fetch_one(conn, query).await?;
    Ok(duration(micros_due))
}

/// Summarizes the table `retries`. Returns two counts, each capped at [`COUNT_LIMIT`]:
///
/// 1. All failed events, whether they are retrying or blocked.
/// 2. The aggregates that have a blocked event.
///
/// # Errors
/// Returns the database error.
pub async fn retries(conn: &mut PgConnection, schema: &SchemaName) -> Result<(Count, Count), QueryError> {
    let RetryCounts { retrying, blocked, blocked_aggregates } = retry_counts(conn, schema).await?;

    let failed_rows = retrying.rows + blocked.rows;
    let failed_events = Count { rows: failed_rows.min(COUNT_LIMIT), exact: retrying.exact && blocked.exact };
    Ok((failed_events, blocked_aggregates))
}

async fn retry_counts(conn: &mut PgConnection, schema: &SchemaName) -> Result<RetryCounts, sqlx::Error> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/status_retries.sql"))));
    session::fetch_one(conn, query.bind(COUNT_LIMIT.cast_signed())).await
}

/// Counts the dead letters, up to [`COUNT_LIMIT`].
///
/// # Errors
/// Returns the database error.
pub async fn dead_letters(conn: &mut PgConnection, schema: &SchemaName) -> Result<Count, QueryError> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/status_dead.sql"))));
    let (rows,) = session::fetch_one(conn, query.bind(COUNT_LIMIT.cast_signed())).await?;
    Ok(capped(rows))
}

async fn scheduled(conn: &mut PgConnection, schema: &SchemaName) -> Result<Count, sqlx::Error> {
    let rows = statement::query_scalar(AssertSqlSafe(schema.sql(include_str!("sql/status_scheduled.sql"))))
        .bind(COUNT_LIMIT.cast_signed())
        .fetch_one(conn)
        .await?;
    Ok(capped(rows))
}

/// Returns `None` if no relay has run yet.
async fn fingerprint_in_force(conn: &mut PgConnection, schema: &SchemaName) -> Result<Option<String>, sqlx::Error> {
    let query = statement::query_scalar(AssertSqlSafe(schema.sql(include_str!("sql/status_in_force.sql"))));
    let fingerprint: Option<Option<String>> = query.fetch_optional(conn).await?;
    Ok(fingerprint.flatten())
}

async fn owners(conn: &mut PgConnection, schema: &SchemaName) -> Result<Vec<RouteOwner>, sqlx::Error> {
    let query = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/status_owners.sql"))));
    let rows = query.fetch_all(conn).await?;
    rows.iter().map(RouteOwner::from_row).collect()
}

impl RouteOwner {
    /// Decodes a row of `status_owners.sql`.
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        Ok(Self {
            route: row.try_get("route")?,
            owner: row.try_get("owner")?,
            name: row.try_get("name")?,
            version: row.try_get("version")?,
            buckets: unsigned(row.try_get("buckets")?),
            lease_left: row.try_get::<Option<i64>, _>("lease_left")?.map(duration),
            deaths: u32::try_from(row.try_get::<i32, _>("deaths")?).unwrap_or(0),
            fingerprint: row.try_get("config_fingerprint")?,
            condition: row.try_get::<Option<&str>, _>("condition")?.and_then(Condition::from_json),
            report_age: row.try_get::<Option<i64>, _>("report_age")?.map(duration),
        })
    }
}

/// The row of `status_pending.sql`.
#[derive(FromRow)]
struct PendingRow {
    counted: i64,
    /// From the table's statistics, and at least the number of rows counted.
    #[sqlx(try_from = "i64")]
    estimated: u64,
    id: Option<i64>,
    #[sqlx(try_from = "OptionalMicros")]
    age: Option<Duration>,
}

/// The contents of the table `retries`, which has a row for each failed event.
struct RetryCounts {
    /// Events that wait for their next attempt.
    retrying: Count,
    /// Events that hold up their aggregates.
    blocked: Count,
    /// The aggregates of the `blocked` events.
    blocked_aggregates: Count,
}

impl FromRow<'_, PgRow> for RetryCounts {
    /// Decodes the row of `status_retries.sql`.
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        let scanned = capped(row.try_get("scanned")?);

        Ok(Self {
            retrying: count_among(scanned, row.try_get("retrying")?),
            blocked: count_among(scanned, row.try_get("blocked")?),
            blocked_aggregates: count_among(scanned, row.try_get("blocked_aggregates")?),
        })
    }
}

/// Converts a count that was taken among the `scanned` rows. It is exact only if the scan has covered the whole table.
fn count_among(scanned: Count, rows: i64) -> Count {
    Count { rows: unsigned(rows).min(COUNT_LIMIT), exact: scanned.exact }
}

/// Returns a function that converts the error of a query on `table`. A missing privilege gets advice on the `GRANT`.
fn error_reading<E: Into<QueryError>>(schema: &SchemaName, table: &'static str) -> impl FnOnce(E) -> StatusError {
    move |error: E| {
        let QueryError(source) = error.into();
        if sqlstate::INSUFFICIENT_PRIVILEGE.matches(&source) {
            StatusError::Denied { object: table, grant: grant_advice(schema, table), source }
        } else {
            StatusError::Database(source)
        }
    }
}

/// Completes the message "this role may not read `table`: …" with two remedies. The role can be made a member of the
/// outbox's reader role, or be given the privileges directly.
fn grant_advice(schema: &SchemaName, table: &str) -> String {
    let reader = Role::Reader.hint(schema);
    let quoted = schema.quoted();

    // tidy: exempt from the lint against SQL in Rust files, because this text is only advice for the operator
    format!("grant it {reader}, or USAGE ON SCHEMA {quoted} and SELECT ON {quoted}.{table}")
}

/// Converts the result of a statement that counts up to [`COUNT_LIMIT`] + 1 rows. The extra row shows that the count is
/// not exact.
pub(crate) fn capped(rows: i64) -> Count {
    let rows = unsigned(rows);
    Count { rows: rows.min(COUNT_LIMIT), exact: rows <= COUNT_LIMIT }
}

/// Clamps negative values to zero.
fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}
