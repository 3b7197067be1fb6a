//! Selection and auditing for changes to dead letters and to undelivered, scheduled and published events.
//!
//! Each change is one transaction with a row in `audit`. Changes are serialized, which preserves event order.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, PgConnection, Postgres, Row as _, Transaction};

use crate::SchemaName;
pub use crate::admin::selector::{RouteScope, Selector};
use crate::admin::timestamp::duration;
pub(crate) use crate::admin::timestamp::{Micros, micros, system_time};
use crate::db::error::QueryError;
use crate::db::lock_wait::LockWait;
use crate::db::session::{self, Begin};
use crate::db::statement;

/// The statement timeout, which includes waiting for another operator's change.
const STATEMENT_LIMIT: Duration = Duration::from_secs(20);

/// The maximum number of times that a change is tried when it fails with a deadlock or serialization failure.
pub(super) const MAX_ATTEMPTS: usize = 5;

/// The actor and reason recorded in `audit`, in addition to the database user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Operator {
    /// The actor: an operating system user, or the name that an API or console user supplied.
    pub os_user: Option<String>,
    /// The reason for the change.
    pub reason: Option<String>,
}

impl Operator {
    /// Sets the operating system user.
    #[must_use]
    pub fn with_os_user(mut self, name: impl Into<String>) -> Self {
        self.os_user = Some(name.into());
        self
    }

    /// Sets the reason.
    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>) -> Self {
        self.reason = Some(reason.into());
        self
    }
}

/// The result of one transaction of an operator's change. A large change takes several, one per page of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changed {
    /// The number of events changed.
    pub affected: u64,
    /// The `after` value for the next page, or `None` after the last.
    pub next: Option<i64>,
}

impl Changed {
    /// Creates a result from the number of events changed and the `after` value for the next page.
    #[must_use]
    pub const fn new(affected: u64, next: Option<i64>) -> Self {
        Self { affected, next }
    }
}

/// Returns the current database time.
///
/// # Errors
/// Returns the database error.
pub async fn now(conn: &mut PgConnection) -> Result<SystemTime, QueryError> {
    let micros: i64 = conn.fetch_one(sqlx::raw_sql(include_str!("sql/now.sql"))).await?.try_get("micros")?;
    Ok(SystemTime::UNIX_EPOCH + duration(micros))
}

/// Returns a text that identifies the database, and whether the login has an operator's privileges.
///
/// # Errors
/// Returns the database error.
#[doc(hidden)]
pub async fn login(conn: &mut PgConnection, schema: &SchemaName) -> Result<(String, bool), QueryError> {
    let query = statement::query(include_str!("sql/operator_login.sql")).bind(schema.as_str());
    Ok(session::fetch_one(conn, query).await?)
}

/// Begins a read-only transaction with `limit` as its statement timeout.
///
/// # Errors
/// Returns the database error.
pub async fn begin_read_only(
    conn: &mut PgConnection,
    limit: Duration,
) -> Result<Transaction<'_, Postgres>, QueryError> {
    // Use at least 1 ms, because PostgreSQL treats a timeout of zero as no timeout.
    let limit_ms = limit.as_millis().max(1);
    let begin = include_str!("sql/operator_read_only.sql").replace("{limit_ms}", &limit_ms.to_string());
    Ok(conn.begin_with(AssertSqlSafe(begin)).await?)
}

/// Begins the transaction of a change and waits for the advisory lock that serializes operator changes.
pub(crate) async fn begin<'c>(
    conn: &'c mut PgConnection,
    schema: &SchemaName,
) -> Result<Transaction<'c, Postgres>, sqlx::Error> {
    let begin = Begin::new(schema, LockWait::Unlimited).sql(STATEMENT_LIMIT);
    let mut transaction = conn.begin_with(AssertSqlSafe(begin)).await?;

    // The lock has its own statement, so that the next statement's snapshot includes the previous operator's changes.
    let lock = statement::query(include_str!("sql/operator_lock.sql")).bind(schema.as_str());
    transaction.execute(lock).await?;

    Ok(transaction)
}

/// Changes the [operator mark](outbox_core::Store::operator_mark), so that relays check their waiting events now.
pub(super) async fn signal_relays(conn: &mut PgConnection, schema: &SchemaName) -> Result<(), sqlx::Error> {
    let begin = Begin::new(schema, LockWait::Moderate).sql(STATEMENT_LIMIT);
    let mut transaction = conn.begin_with(AssertSqlSafe(begin)).await?;

    let signal = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/operator_signal.sql"))));
    transaction.execute(signal).await?;
    transaction.commit().await
}

/// Records a change in the `audit` table, in the transaction that makes it.
pub(crate) async fn audit(
    transaction: &mut PgConnection,
    schema: &SchemaName,
    action: &str,
    selector: &(impl Serialize + Sync),
    operator: &Operator,
    affected: u64,
) -> Result<(), sqlx::Error> {
    let filter = serde_json::to_string(selector).map_err(|error| sqlx::Error::Encode(error.into()))?;

    let audit = statement::query(AssertSqlSafe(schema.sql(include_str!("sql/audit.sql"))))
        .bind(action)
        .bind(filter)
        .bind(i64::try_from(affected).unwrap_or(i64::MAX))
        .bind(operator.reason.as_deref())
        .bind(operator.os_user.as_deref());

    transaction.execute(audit).await?;
    Ok(())
}
