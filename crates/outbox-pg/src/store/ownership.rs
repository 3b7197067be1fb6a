//! Ends a relay's lease on a route, or gives some of its buckets back. Also defines what `acquisition`, which creates
//! leases, and `renewal`, which extends them, have in common.
//!
//! A lease is a relay's right to own some of a route's buckets. Each takeover increments the bucket's *fencing
//! token*, which blocks its former owner's writes.
//!
//! A lease runs on the database clock, and is held as long as its row in `relays` exists. Any relay that finds an
//! expired lease deletes the row, and only then are its buckets free. A renewal and that deletion serialize on the row
//! lock: either the deletion sees the new `lease_end` and keeps the row, or the renewal finds no row and reports the
//! lease as lost. A relay has one row per route, so a route that stops renewing does not affect the others.
//!
//! Write-backs lock their buckets by token (`FOR SHARE`). Reads are not fenced. Neither is the deletion of an
//! acknowledged event, which is correct under any owner. It matches both `id` and `event_id`, because a restore can
//! reuse IDs.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Buckets, Ownership, StoreError};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Executor as _, Postgres};
use uuid::Uuid;

use crate::SchemaName;
use crate::db::allowance::CallKind;
use crate::db::lock_wait::LockWait;
use crate::db::prepared::Prepared;
use crate::db::session::{Begin, CallError, Sessions};
use crate::db::statement;
use crate::queues::Queues;
use crate::store::liveness::CrashDetector;
use crate::store::reports::Reports;

/// The timeout for a call that changes leases or buckets, which touches few rows.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Gives some buckets back during a rebalance, and keeps the lease.
pub(crate) async fn give_back_buckets(
    sessions: &Sessions,
    sql: &OwnershipSql,
    ownership: &Ownership,
    buckets: Buckets,
) -> Result<(), StoreError> {
    let released = ownership.only(buckets);
    if released.tokens.is_empty() {
        return Ok(());
    }

    let tokens: Vec<i64> = released.tokens.values().copied().collect();
    let query = statement::query(AssertSqlSafe(&*sql.give_back_buckets))
        .bind(released.route())
        .bind(released.owner)
        .bind(bucket_numbers(&released))
        .bind(tokens);
    sessions.within("releasing buckets", CALL_TIMEOUT, execute(sessions, sql, CallKind::Ordinary, query)).await
}

/// Ends the lease on a route, and frees its buckets.
pub(crate) async fn release_route(
    sessions: &Sessions,
    sql: &OwnershipSql,
    ownership: &Ownership,
) -> Result<(), StoreError> {
    let query = statement::query(AssertSqlSafe(&*sql.release_route)).bind(ownership.route()).bind(ownership.owner);
    sessions.within("releasing the route", CALL_TIMEOUT, execute(sessions, sql, CallKind::Lease, query)).await
}

/// Resets some buckets' counts of owners that have crashed in a row.
pub(crate) async fn forget_deaths(
    sessions: &Sessions,
    sql: &OwnershipSql,
    ownership: &Ownership,
    buckets: Buckets,
) -> Result<(), StoreError> {
    let query = statement::query(AssertSqlSafe(&*sql.forget_deaths))
        .bind(ownership.route())
        .bind(ownership.owner)
        .bind(bucket_numbers(&ownership.only(buckets)));
    sessions.within("resetting crash counts", CALL_TIMEOUT, execute(sessions, sql, CallKind::Ordinary, query)).await
}

/// Runs one statement in a transaction of its own.
///
/// A `Lease` call takes the connection that is reserved for renewals. While the lease goes on, a call must therefore be
/// `Ordinary`, or it could delay a renewal.
async fn execute(
    sessions: &Sessions,
    sql: &OwnershipSql,
    kind: CallKind,
    query: Query<'_, Postgres, PgArguments>,
) -> Result<(), CallError> {
    let mut session = sessions.open_for(kind).await?;
    session.begin(&sql.begin, CALL_TIMEOUT).await?;
    session.connection().execute(query).await?;
    session.commit().await
}

/// Returns the owned bucket numbers for binding as `smallint[]`.
pub(super) fn bucket_numbers(ownership: &Ownership) -> Vec<i16> {
    ownership.tokens.keys().filter_map(|bucket| i16::try_from(*bucket).ok()).collect()
}

/// The statements for leases, buckets and the list of routes that may own them.
#[derive(Debug)]
pub(crate) struct OwnershipSql {
    pub(super) begin: Begin,
    pub(super) lock_wait: LockWait,
    pub(super) delete_expired_leases: Arc<str>,
    pub(super) create_buckets: Arc<str>,
    pub(super) create_config: Arc<str>,
    pub(super) lock_config: Arc<str>,
    pub(super) other_config_active: Arc<str>,
    pub(super) activate_config: Arc<str>,
    pub(super) destinations: Arc<str>,
    pub(super) set_delivered: Arc<str>,
    pub(super) has_buckets: Arc<str>,
    pub(super) register_standby: Arc<str>,
    pub(super) create_lease: Arc<str>,
    pub(super) lock_relay: Arc<str>,
    pub(super) count_members: Arc<str>,
    pub(super) take_buckets: Arc<str>,
    pub(super) renew: Prepared,
    pub(super) may_deliver: Arc<str>,
    pub(super) release_route: Arc<str>,
    give_back_buckets: Arc<str>,
    forget_deaths: Arc<str>,
}

impl OwnershipSql {
    pub(crate) fn new(schema: &SchemaName, lock_wait: LockWait) -> Self {
        Self {
            begin: Begin::new(schema, lock_wait),
            lock_wait,
            delete_expired_leases: schema.sql(include_str!("sql/expire_relays.sql")),
            create_buckets: schema.sql(include_str!("sql/create_buckets.sql")),
            create_config: schema.sql(include_str!("sql/create_config.sql")),
            lock_config: schema.sql(include_str!("sql/lock_config.sql")),
            other_config_active: schema.sql(include_str!("sql/other_config_active.sql")),
            activate_config: schema.sql(include_str!("sql/activate_config.sql")),
            destinations: schema.sql(include_str!("sql/destinations.sql")),
            set_delivered: schema.sql(include_str!("sql/set_delivered.sql")),
            has_buckets: schema.sql(include_str!("sql/has_buckets.sql")),
            register_standby: schema.sql(include_str!("sql/stand_by.sql")),
            create_lease: schema.sql(include_str!("sql/register_relay.sql")),
            lock_relay: schema.sql(include_str!("sql/lock_relay.sql")),
            count_members: schema.sql(include_str!("sql/count_members.sql")),
            take_buckets: schema.sql(include_str!("sql/take_buckets.sql")),
            renew: Prepared::in_schema(schema, include_str!("sql/renew.sql")),
            may_deliver: schema.sql(include_str!("sql/may_deliver.sql")),
            release_route: schema.sql(include_str!("sql/release.sql")),
            give_back_buckets: schema.sql(include_str!("sql/give_back.sql")),
            forget_deaths: schema.sql(include_str!("sql/forget_deaths.sql")),
        }
    }
}

/// This relay, as it joins a route or renews its lease.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ThisRelay<'a> {
    /// The relay's name, for display only.
    pub(crate) name: &'a str,
    /// The ID of the relay's row while it is on standby. It gets a new ID with its lease.
    pub(crate) standby_id: Uuid,
    /// Whether the relay is configured with a history. Joining then turns it on for the other relays too.
    pub(super) keeps_history: bool,
    /// The queues of the relay's destinations, if it has enabled queues. They count as part of its list of routes.
    pub(super) queues: Option<&'a Queues>,
    /// What this relay stores with its leases.
    pub(super) reports: &'a Reports,
    /// The crash detector, if enabled. It also runs on each attempt to join, because a standby relay has no lease
    /// renewals during which to check for crashed relays.
    pub(super) detector: Option<&'a CrashDetector>,
}

impl ThisRelay<'_> {
    /// Whether the route must wait, because its events could overtake older ones in a queue that is no longer
    /// configured. It then counts as paused.
    pub(super) fn is_route_held(&self, route: &str) -> bool {
        self.queues.is_some_and(|queues| queues.is_route_held(route))
    }
}
