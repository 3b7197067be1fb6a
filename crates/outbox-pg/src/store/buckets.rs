//! The statements with which a relay takes buckets.
//!
//! `acquisition` runs them while it holds the lock on `config_in_force`, so no other relay takes buckets meanwhile.

use outbox_core::{Ownership, fair_share};
use sqlx::postgres::PgConnection;
use sqlx::{AssertSqlSafe, Executor as _, FromRow};

use crate::db::statement;
use crate::store::ownership::{OwnershipSql, bucket_numbers};

/// Creates the route's 64 bucket rows if they are missing.
pub(super) async fn create_if_missing(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    route: &str,
) -> sqlx::Result<()> {
    let exist: bool =
        statement::query_scalar(AssertSqlSafe(&*sql.has_buckets)).bind(route).fetch_one(&mut *connection).await?;

    if !exist {
        connection.execute(statement::query(AssertSqlSafe(&*sql.create_buckets)).bind(route)).await?;
    }
    Ok(())
}

/// Returns how many more buckets this relay needs for its fair share.
pub(super) async fn shortfall(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    ownership: &Ownership,
) -> sqlx::Result<usize> {
    // The buckets are divided among the `active` relays. Those that are new, are overdue with their renewal or leave
    // the route to others do not count. `older` of them joined before this relay, or it is `None` if this relay is not
    // among them. The oldest get the buckets that an even division leaves over.
    let (active, older): (i64, Option<i64>) =
        statement::query_as(AssertSqlSafe(&*sql.count_members)).bind(ownership.owner).fetch_one(connection).await?;

    let owned = ownership.tokens.len();
    Ok(fair_share(convert_count(active), older.map(convert_count), owned).saturating_sub(owned))
}

/// Takes up to `wanted` free buckets. Also returns those that this relay took in an earlier call whose response was
/// lost, so it is needed even if `wanted` is zero.
pub(super) async fn take(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    ownership: &Ownership,
    wanted: usize,
) -> sqlx::Result<Vec<TakenBucket>> {
    statement::query_as(AssertSqlSafe(&*sql.take_buckets))
        .bind(ownership.route())
        .bind(ownership.owner)
        .bind(bucket_numbers(ownership))
        .bind(convert_count::<i64, _>(wanted))
        .fetch_all(connection)
        .await
}

/// Returns `ownership` with the taken buckets added.
pub(super) fn add_to(mut ownership: Ownership, taken: Vec<TakenBucket>) -> Ownership {
    for TakenBucket { bucket, token, crash_count } in taken {
        // CHECK constraints exclude negative values, so no bucket is skipped.
        let Ok(bucket) = u16::try_from(bucket) else { continue };
        let Ok(crash_count) = u32::try_from(crash_count) else { continue };

        ownership.tokens.insert(bucket, token);
        if crash_count > 0 {
            ownership.deaths.insert(bucket, crash_count);
        }
    }
    ownership
}

/// Converts between `usize` and PostgreSQL's signed `bigint`. A count is small and never negative, so it always fits.
fn convert_count<T: TryFrom<S> + Default, S>(count: S) -> T {
    T::try_from(count).unwrap_or_default()
}

/// A row of `take_buckets.sql`.
#[derive(FromRow)]
pub(super) struct TakenBucket {
    bucket: i16,
    /// Its new fencing token, which makes the writes of earlier owners fail.
    token: i64,
    /// How many of its owners have crashed in a row.
    #[sqlx(rename = "deaths")]
    crash_count: i32,
}
