//! Gives a relay its part of a route's 64 *buckets*, the groups of aggregates that relays divide evenly among them.
//!
//! To own buckets, a relay needs a *lease* on the route: a row in `relays` that expires unless it is renewed. [`join`]
//! creates the lease, and [`take_more`] is for a relay that has one. Both take free buckets in two transactions:
//!
//! 1. Delete expired leases, which frees their buckets.
//! 2. Lock the row of `config_in_force`, which serializes all acquisitions, and take buckets.
//!
//! While relays with another list of routes own buckets, this relay takes none. If it is joining, it then gets no
//! lease, and waits as a *standby*.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::{Acquisition, Condition, Ownership, Selection, StoreError, StoreErrorKind};
use sqlx::postgres::{PgArguments, PgConnection};
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Executor as _, Postgres, Row as _};
use uuid::Uuid;

use crate::db::allowance::CallKind;
use crate::db::prepared::Settings;
use crate::db::session::{CallError, OPEN_DEADLINE, Session, Sessions};
use crate::db::statement;
use crate::queues::Queues;
use crate::store::active_config::{self, ActiveConfig, Conflict};
use crate::store::buckets;
use crate::store::lane_check::HIDDEN_ROWS_ERROR;
use crate::store::ownership::{CALL_TIMEOUT, OwnershipSql, ThisRelay};

const MISSING_PRIVILEGES_ERROR: &str = "permission denied: the relay's role must read the tables events and retries, \
    and delete from events; `outbox-relay check --connect` has the GRANT";

/// Creates this relay's lease on a route, and takes its part of the buckets.
///
/// `queues` are those of the relay's destinations, or `None` if it has not enabled queues. They count as part of its
/// list of routes.
pub(crate) async fn join(
    sessions: &Sessions,
    sql: &OwnershipSql,
    queues: Option<&Queues>,
    relay: ThisRelay<'_>,
    selection: &Selection,
    lease: Duration,
) -> Result<Acquisition, StoreError> {
    let ownership = ownership_without_buckets(selection, lease);

    // Connecting has its own, longer deadline, so that a slow step such as a DNS timeout does not count against the
    // call. Waiting longer is safe here, because the relay has no lease yet that could expire.
    let session = sessions.within("joining the route", OPEN_DEADLINE, sessions.open_for(CallKind::Lease)).await?;
    sessions.within("joining the route", CALL_TIMEOUT, join_inner(session, sql, queues, relay, ownership)).await
}

/// Returns what a relay owns under a new lease. It has no buckets yet, and so no fencing tokens or crash counts.
fn ownership_without_buckets(selection: &Selection, lease: Duration) -> Ownership {
    Ownership {
        selection: selection.clone(),
        owner: Uuid::new_v4(),
        lease,
        tokens: BTreeMap::new(),
        deaths: BTreeMap::new(),
    }
}

async fn join_inner(
    mut session: Session<'_>,
    sql: &OwnershipSql,
    queues: Option<&Queues>,
    relay: ThisRelay<'_>,
    ownership: Ownership,
) -> Result<Acquisition, CallError> {
    // The buckets of crashed relays need not wait for their leases to expire.
    if let Some(detector) = relay.detector {
        let settings = Settings::new(CALL_TIMEOUT, sql.lock_wait);
        let no_piggybacked_calls = &[];
        detector.evict_crashed_relays(&mut session, settings, no_piggybacked_calls).await?;
    }

    session.begin(&sql.begin, CALL_TIMEOUT).await?;
    check_role(session.connection(), sql).await?;
    delete_expired_leases(session.connection(), sql).await?;
    session.commit_and_continue().await?;

    session.begin(&sql.begin, CALL_TIMEOUT).await?;
    let connection = session.connection();
    let active = active_config::lock_and_activate(connection, sql, queues, ownership.selection.routes()).await?;
    let fingerprint = match active {
        ActiveConfig::Ours { fingerprint } => fingerprint,
        ActiveConfig::Others(conflict) => {
            register_standby(connection, sql, relay, &ownership, &conflict).await?;
            session.commit().await?;
            return Ok(Acquisition::OtherRoutes { in_force: conflict.active_routes });
        }
    };

    buckets::create_if_missing(connection, sql, ownership.route()).await?;
    create_lease(connection, sql, relay, &ownership, &fingerprint).await?;

    let shortfall = buckets::shortfall(connection, sql, &ownership).await?;

    // A relay *yields* the buckets to others if it cannot deliver, or its process is too busy. `take_more` needs no
    // such check, because a relay that has renewed its lease as yielded is left out when the buckets are divided.
    let wanted = if relay.reports.has_yielded(ownership.route()) { 0 } else { shortfall };
    let taken = buckets::take(connection, sql, &ownership, wanted).await?;

    session.commit().await?;
    Ok(Acquisition::Owned(buckets::add_to(ownership, taken)))
}

/// Takes free buckets until a relay that already has a lease has its part. `queues` are as in [`join`].
pub(crate) async fn take_more(
    sessions: &Sessions,
    sql: &OwnershipSql,
    queues: Option<&Queues>,
    ownership: &Ownership,
) -> Result<Acquisition, StoreError> {
    sessions.within("acquiring buckets", CALL_TIMEOUT, take_more_inner(sessions, sql, queues, ownership)).await
}

async fn take_more_inner(
    sessions: &Sessions,
    sql: &OwnershipSql,
    queues: Option<&Queues>,
    ownership: &Ownership,
) -> Result<Acquisition, CallError> {
    // This can wait for another relay's acquisition, so it must not occupy the connection reserved for renewals.
    let mut session = sessions.open().await?;

    session.begin(&sql.begin, CALL_TIMEOUT).await?;
    delete_expired_leases(session.connection(), sql).await?;
    session.commit_and_continue().await?;

    session.begin(&sql.begin, CALL_TIMEOUT).await?;
    let connection = session.connection();
    let active = active_config::lock_and_activate(connection, sql, queues, ownership.selection.routes()).await?;
    if let ActiveConfig::Others(conflict) = active {
        session.commit().await?;
        return Ok(Acquisition::OtherRoutes { in_force: conflict.active_routes });
    }

    let has_lease = lock_lease(connection, sql, ownership).await?;
    if !has_lease {
        session.roll_back().await?;
        return Ok(Acquisition::Lost);
    }

    let shortfall = buckets::shortfall(connection, sql, ownership).await?;

    // Take no buckets while the route must wait for the queue of a renamed destination to empty. The relay pauses such
    // a route only after joining or renewing, so it would publish the new buckets until its next renewal.
    let must_wait_for_queue = queues.is_some_and(|queues| queues.is_route_held(ownership.route()));
    let wanted = if must_wait_for_queue { 0 } else { shortfall };
    let taken = buckets::take(connection, sql, ownership, wanted).await?;

    session.commit().await?;
    Ok(Acquisition::Owned(buckets::add_to(ownership.clone(), taken)))
}

/// Fails if the database role could hold a lease but not deliver events. In a rolling deploy, a relay with such a role
/// would seem ready until it had replaced the working ones.
async fn check_role(connection: &mut PgConnection, sql: &OwnershipSql) -> Result<(), CallError> {
    let row = statement::query(AssertSqlSafe(&*sql.may_deliver)).fetch_one(connection).await?;
    let has_privileges: bool = row.try_get(0)?;
    let has_row_level_security: bool = row.try_get(1)?;

    if !has_privileges {
        return Err(StoreError::new(StoreErrorKind::Unprepared, MISSING_PRIVILEGES_ERROR).into());
    }
    // Row-level security could hide events from the role.
    if has_row_level_security {
        return Err(StoreError::new(StoreErrorKind::Unprepared, HIDDEN_ROWS_ERROR).into());
    }
    Ok(())
}

async fn delete_expired_leases(connection: &mut PgConnection, sql: &OwnershipSql) -> sqlx::Result<()> {
    connection.execute(statement::query(AssertSqlSafe(&*sql.delete_expired_leases))).await?;
    Ok(())
}

/// Records this relay as a standby, so that operators can see it and how its routes differ from the active ones. Also
/// records whether the route is paused.
async fn register_standby(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
    conflict: &Conflict,
) -> sqlx::Result<()> {
    let route = ownership.route();
    let difference = conflict.active_routes.as_ref().map(|active| ownership.selection.routes().difference(active));
    let state = relay.reports.build_lease_state(route, Condition { difference, ..Condition::default() });

    let common =
        insert_relay_query(&sql.register_standby, relay.standby_id, relay.name, ownership, &conflict.our_fingerprint);
    let query = common.bind(state.into_json());
    connection.execute(query).await?;

    let is_paused = conflict.paused_routes.contains_key(route);
    relay.pauses.set(route, is_paused);
    Ok(())
}

/// Creates this relay's lease, and records whether the route is paused.
async fn create_lease(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
    fingerprint: &str,
) -> sqlx::Result<()> {
    let common = insert_relay_query(&sql.create_lease, ownership.owner, relay.name, ownership, fingerprint);
    // The statement also deletes the row that the relay had as a standby, if any.
    let query = common.bind(relay.standby_id);
    let is_paused: bool = connection.fetch_one(query).await?.try_get(0)?;

    relay.pauses.set(ownership.route(), is_paused);
    Ok(())
}

/// Returns a query that inserts this relay's row, with the six parameters that a lease and a standby have in common.
/// The caller binds the seventh. `fingerprint` is the hash of this relay's list of routes.
fn insert_relay_query(
    sql: &str,
    id: Uuid,
    name: &str,
    ownership: &Ownership,
    fingerprint: &str,
) -> Query<'static, Postgres, PgArguments> {
    statement::query(AssertSqlSafe(sql))
        .bind(id)
        .bind(name)
        .bind(ownership.lease.as_secs_f64())
        .bind(env!("CARGO_PKG_VERSION"))
        .bind(fingerprint)
        .bind(ownership.route())
}

/// Locks this relay's row in `relays`. Returns `false` if another relay has deleted it.
async fn lock_lease(connection: &mut PgConnection, sql: &OwnershipSql, ownership: &Ownership) -> sqlx::Result<bool> {
    let row =
        statement::query(AssertSqlSafe(&*sql.lock_relay)).bind(ownership.owner).fetch_optional(connection).await?;
    Ok(row.is_some())
}
