//! Gives a relay its share of a route's buckets.
//!
//! To own buckets, a relay needs a lease on the route. [`join`] creates the lease, and [`take_more`] is for a relay
//! that has one. Both take free buckets in two transactions:
//!
//! 1. [`expire_leases`] deletes the expired leases, which frees their buckets.
//! 2. [`begin_acquisition`] waits for its turn among all relays. The rest of that transaction takes the buckets.
//!
//! While relays with another list of routes own buckets, or send this route to another address, this relay takes none.
//! If it is joining, it then gets no lease, and waits as a standby.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::{Acquisition, Ownership, Selection, StoreError};
use sqlx::{AssertSqlSafe, Executor as _};
use uuid::Uuid;

use crate::db::allowance::CallKind;
use crate::db::prepared::Settings;
use crate::db::session::{CallError, OPEN_DEADLINE, Session, Sessions};
use crate::db::statement;
use crate::queues::Queues;
use crate::store::active_config::{self, ActiveConfig};
use crate::store::ownership::{CALL_TIMEOUT, OwnershipSql, ThisRelay};
use crate::store::relay_row::Standby;
use crate::store::role_check::check_role;
use crate::store::{buckets, destination, relay_row};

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
    // The check ends the leases of crashed relays, so that their buckets need not wait for the leases to expire.
    if let Some(detector) = relay.detector {
        detector.check(&mut session, Settings::new(CALL_TIMEOUT, sql.lock_wait)).await?;
    }
    expire_leases(&mut session, sql, RoleCheck::Run).await?;

    let active = begin_acquisition(&mut session, sql, queues, &ownership).await?;
    let connection = session.connection();
    let (fingerprint, paused_routes) = match active {
        ActiveConfig::Ours { fingerprint, paused_routes } => (fingerprint, paused_routes),
        ActiveConfig::Others(conflict) => {
            let in_force = conflict.active_routes.clone();
            let standby = Standby::for_routes(&ownership, conflict);
            relay_row::register_standby(connection, sql, relay, &ownership, standby).await?;
            session.commit().await?;
            return Ok(Acquisition::OtherRoutes { in_force });
        }
    };

    if let Some(difference) = destination::find_conflict(connection, sql, relay, ownership.route()).await? {
        let standby = Standby::for_destination(&fingerprint, &difference, paused_routes);
        relay_row::register_standby(connection, sql, relay, &ownership, standby).await?;
        session.commit().await?;
        return Ok(Acquisition::OtherDestination { difference });
    }

    buckets::create_if_missing(connection, sql, ownership.route()).await?;
    relay_row::create_lease(connection, sql, relay, &ownership, &fingerprint).await?;

    let shortfall = buckets::shortfall(connection, sql, &ownership).await?;

    // A relay yields if it cannot deliver, or if its process is too busy.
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
    relay: ThisRelay<'_>,
    ownership: &Ownership,
) -> Result<Acquisition, StoreError> {
    sessions.within("acquiring buckets", CALL_TIMEOUT, take_more_inner(sessions, sql, queues, relay, ownership)).await
}

async fn take_more_inner(
    sessions: &Sessions,
    sql: &OwnershipSql,
    queues: Option<&Queues>,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
) -> Result<Acquisition, CallError> {
    // This can wait for another relay's acquisition, so it must not occupy the connection reserved for renewals.
    let mut session = sessions.open().await?;

    expire_leases(&mut session, sql, RoleCheck::Skip).await?;

    let active = begin_acquisition(&mut session, sql, queues, ownership).await?;
    let connection = session.connection();
    if let ActiveConfig::Others(conflict) = active {
        session.commit().await?;
        return Ok(Acquisition::OtherRoutes { in_force: conflict.active_routes });
    }

    if let Some(difference) = destination::find_conflict(connection, sql, relay, ownership.route()).await? {
        session.commit().await?;
        return Ok(Acquisition::OtherDestination { difference });
    }

    let has_lease = relay_row::lock_lease(connection, sql, ownership).await?;
    if !has_lease {
        session.roll_back().await?;
        return Ok(Acquisition::Lost);
    }

    // Yielding needs no check here. A renewal records it, and the relay is then left out when buckets are divided.
    let shortfall = buckets::shortfall(connection, sql, ownership).await?;

    // A held route must not publish, or its events could overtake those in a leftover queue. The relay sees a new hold
    // only at its next renewal, so it takes no buckets that it would publish until then.
    let is_held = queues.is_some_and(|queues| queues.is_route_held(ownership.route()));
    let wanted = if is_held { 0 } else { shortfall };
    let taken = buckets::take(connection, sql, ownership, wanted).await?;

    session.commit().await?;
    Ok(Acquisition::Owned(buckets::add_to(ownership.clone(), taken)))
}

/// Runs the first transaction. The `session` keeps its connection for the second.
async fn expire_leases(session: &mut Session<'_>, sql: &OwnershipSql, role_check: RoleCheck) -> Result<(), CallError> {
    session.begin(&sql.begin, CALL_TIMEOUT).await?;
    if role_check == RoleCheck::Run {
        check_role(session.connection(), sql).await?;
    }

    session.connection().execute(statement::query(AssertSqlSafe(&*sql.delete_expired_leases))).await?;
    session.commit_and_continue().await
}

/// Begins the second transaction, and locks the row of `config_in_force`, which serializes all acquisitions. Returns
/// whether this relay's list of routes may run, or that of other relays does.
async fn begin_acquisition(
    session: &mut Session<'_>,
    sql: &OwnershipSql,
    queues: Option<&Queues>,
    ownership: &Ownership,
) -> Result<ActiveConfig, CallError> {
    session.begin(&sql.begin, CALL_TIMEOUT).await?;
    active_config::lock_and_activate(session.connection(), sql, queues, ownership.selection.routes()).await
}

/// Whether the first transaction also checks that the database role can deliver events, as it does for a new lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoleCheck {
    Run,
    Skip,
}
