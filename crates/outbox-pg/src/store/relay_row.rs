//! Writes and locks a relay's row in the table `relays`, of which it has one for each route.
//!
//! Normally the row is the relay's lease. A standby's row only shows that it waits. Each row has the fingerprint of its
//! relay's list of routes. That of a standby never equals the active one.

use outbox_core::unstable::LeaseState;
use outbox_core::{Acquisition, Condition, Ownership};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use crate::db::statement;
use crate::store::active_config::Conflict;
use crate::store::ownership::{OwnershipSql, ThisRelay};
use crate::store::pause_transfer::StoredPauses;

/// Creates this relay's lease, and returns whether the route is paused.
pub(super) async fn create_lease(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
    fingerprint: &str,
) -> sqlx::Result<bool> {
    // The next acquisition of another relay compares the address, and may come before this one's first renewal.
    let address = relay.reports.address(ownership.route());
    let state = address.map(|address| LeaseState { address: Some(address), ..LeaseState::default() }.into_json());

    let query = statement::query(AssertSqlSafe(&*sql.create_lease))
        .bind(ownership.owner)
        .bind(relay.name)
        .bind(ownership.lease.as_secs_f64())
        .bind(env!("CARGO_PKG_VERSION"))
        .bind(fingerprint)
        .bind(ownership.route())
        .bind(relay.standby_id) // the statement also deletes the row that the relay had as a standby, if any
        .bind(state)
        .bind(relay.keeps_history);
    connection.fetch_one(query).await?.try_get(0)
}

/// What a standby's row says.
pub(super) struct Standby {
    fingerprint: String,
    difference: Option<String>,
    /// Whether a relay that cannot deliver may yield to this one. An outage must not send events to another address.
    is_substitute: bool,
    paused_routes: StoredPauses,
}

impl Standby {
    pub(super) fn for_routes(ownership: &Ownership, conflict: Conflict) -> Self {
        let Conflict { active_routes, our_fingerprint, paused_routes } = conflict;
        let difference = active_routes.map(|active| ownership.selection.routes().difference(&active));
        Self { fingerprint: our_fingerprint, difference, is_substitute: true, paused_routes }
    }

    /// `fingerprint` may be the active one. A standby is recognized by a different one, so it gets a suffix.
    pub(super) fn for_destination(fingerprint: &str, difference: &str, paused_routes: StoredPauses) -> Self {
        Self {
            fingerprint: format!("{fingerprint}-elsewhere"),
            difference: Some(difference.to_owned()),
            is_substitute: false,
            paused_routes,
        }
    }

    /// Returns the result of the acquisition that was refused.
    pub(super) fn into_acquisition(self, relay: ThisRelay<'_>, route: &str) -> Acquisition {
        let difference =
            self.difference.unwrap_or_else(|| "this version cannot read the active route configuration".to_owned());
        let is_paused = self.paused_routes.iter().any(|(name, pause)| name == route || pause.is_cutover());

        Acquisition::Standby { difference, is_paused: is_paused || relay.is_route_held(route) }
    }
}

/// Records this relay as a standby, so that operators can see it and how it differs from the active relays.
pub(super) async fn register_standby(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
    standby: &Standby,
) -> sqlx::Result<()> {
    let route = ownership.route();
    let condition = Condition { difference: standby.difference.clone(), ..Condition::default() };

    let mut state = relay.reports.build_lease_state(route, condition);
    if !standby.is_substitute
        && let Some(report) = &mut state.report
    {
        report.can_deliver = false;
    }

    let query = statement::query(AssertSqlSafe(&*sql.register_standby))
        .bind(relay.standby_id)
        .bind(relay.name)
        .bind(ownership.lease.as_secs_f64())
        .bind(env!("CARGO_PKG_VERSION"))
        .bind(&standby.fingerprint)
        .bind(route)
        .bind(state.into_json());
    connection.execute(query).await?;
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
