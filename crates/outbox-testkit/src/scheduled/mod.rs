//! Makes the scheduled events in PostgreSQL due, so that a test need not wait for them.

use std::time::Duration;

use sqlx::{AssertSqlSafe, PgExecutor};

/// Acts as if `time` had passed for the scheduled events of the outbox in `schema`. Returns how many became due.
///
/// Those events are due now, in their original order, and a relay releases them as usual. The others are due `time`
/// sooner, so calls add up. No clock changes: `now()`, retries and events that are scheduled afterwards are unaffected.
///
/// ```
/// # use std::time::Duration;
/// # async fn example(pool: sqlx::PgPool) {
/// let week = Duration::from_secs(7 * 86_400);
/// let due = outbox_testkit::scheduled::advance(&pool, "outbox", week).await;
/// assert_eq!(due, 1);
/// # }
/// ```
///
/// # Panics
/// Panics if the outbox does not exist, the login may not update its table `scheduled`, or `time` exceeds PostgreSQL's
/// `interval`.
pub async fn advance(database: impl PgExecutor<'_>, schema: &str, time: Duration) -> u64 {
    let identifier = format!("\"{}\"", schema.replace('"', "\"\""));
    let sql = include_str!("advance.sql").replace("{schema}", &identifier);

    let query = sqlx::query_scalar::<_, i64>(AssertSqlSafe(sql)).persistent(false).bind(time.as_secs_f64());
    match query.fetch_one(database).await {
        Ok(due) => due.unsigned_abs(),
        Err(error) => panic!("cannot advance the scheduled events of `{schema}`: {error}"),
    }
}
