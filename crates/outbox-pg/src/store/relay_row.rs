//! Writes and locks a relay's row in the table `relays`, of which it has one for each route.
//!
//! Normally the row is the relay's lease. A standby's row only shows that it waits. Each row has the fingerprint of its
//! relay's list of routes.

use outbox_core::{Condition, Ownership};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use crate::db::statement;
use crate::store::active_config::Conflict;
use crate::store::ownership::{OwnershipSql, ThisRelay};

/// Creates this relay's lease, and records whether the route is paused.
pub(super) async fn create_lease(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
    fingerprint: &str,
) -> sqlx::Result<()> {
    let query = statement::query(AssertSqlSafe(&*sql.create_lease))
        .bind(ownership.owner)
        .bind(relay.name)
        .bind(ownership.lease.as_secs_f64())
        .bind(env!("CARGO_PKG_VERSION"))
        .bind(fingerprint)
        .bind(ownership.route())
        .bind(relay.standby_id); // the statement also deletes the row that the relay had as a standby, if any
    let is_paused: bool = connection.fetch_one(query).await?.try_get(0)?;

    relay.pauses.set(ownership.route(), is_paused);
    Ok(())
}

/// Records this relay as a standby, so that operators can see it and how its routes differ from the active ones. Also
/// records whether the route is paused.
pub(super) async fn register_standby(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
    conflict: &Conflict,
) -> sqlx::Result<()> {
    let route = ownership.route();
    let difference = conflict.active_routes.as_ref().map(|active| ownership.selection.routes().difference(active));
    let state = relay.reports.build_lease_state(route, Condition { difference, ..Condition::default() });

    let query = statement::query(AssertSqlSafe(&*sql.register_standby))
        .bind(relay.standby_id)
        .bind(relay.name)
        .bind(ownership.lease.as_secs_f64())
        .bind(env!("CARGO_PKG_VERSION"))
        .bind(conflict.our_fingerprint.as_str())
        .bind(route)
        .bind(state.into_json());
    connection.execute(query).await?;

    let is_paused = conflict.paused_routes.iter().any(|(name, pause)| name == route || pause.is_cutover());
    relay.pauses.set(route, is_paused);
    Ok(())
}

/// Locks this relay's row in `relays`. Returns `false` if another relay has deleted it.
pub(super) async fn lock_lease(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    ownership: &Ownership,
) -> sqlx::Result<bool> {
    let row =
        statement::query(AssertSqlSafe(&*sql.lock_relay)).bind(ownership.owner).fetch_optional(connection).await?;
    Ok(row.is_some())
}
