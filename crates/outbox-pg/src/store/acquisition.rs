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
use crate::store::active_config::{self, ActiveConfig};
use crate::store::destination::Destinations;
use crate::store::ownership::{CALL_TIMEOUT, OwnershipSql, ThisRelay};
use crate::store::relay_row::Standby;
use crate::store::role_check::check_role;
use crate::store::{buckets, relay_row};

/// Creates this relay's lease on a route, and takes its part of the buckets.
pub(crate) async fn join(
    sessions: &Sessions,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    selection: &Selection,
    lease: Duration,
) -> Result<Acquisition, StoreError> {
    let ownership = ownership_without_buckets(selection, lease);

    // Connecting has its own, longer deadline, so that a slow step such as a DNS timeout does not count against the
    // call. Waiting longer is safe here, because the relay has no lease yet that could expire.
    let session = sessions.within("joining the route", OPEN_DEADLINE, sessions.open_for(CallKind::Lease)).await?;
    sessions.within("joining the route", CALL_TIMEOUT, join_inner(session, sql, relay, ownership)).await
}

/// Returns what a relay owns under a new lease. It has no buckets yet, and so no fencing tokens or crash counts.
fn ownership_without_buckets(selection: &Selection, lease: Duration) -> Ownership {
    Ownership {
        selection: selection.clone(),
        owner: Uuid::new_v4(),
        lease,
        tokens: BTreeMap::new(),
        deaths: BTreeMap::new(),
        is_paused: false,
    }
}

async fn join_inner(
    mut session: Session<'_>,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    mut ownership: Ownership,
) -> Result<Acquisition, CallError> {
    // The check ends the leases of crashed relays, so that their buckets need not wait for the leases to expire.
    if let Some(detector) = relay.detector {
        detector.check(&mut session, Settings::new(CALL_TIMEOUT, sql.lock_wait)).await?;
    }
    expire_leases(&mut session, sql, RoleCheck::Run).await?;

    let admission = begin_acquisition(&mut session, sql, relay, &ownership).await?;
    let connection = session.connection();
    let fingerprint = match admission {
        Admission::Granted { fingerprint } => fingerprint,
        Admission::Refused(standby) => {
            relay_row::register_standby(connection, sql, relay, &ownership, &standby).await?;
            session.commit().await?;
            return Ok(standby.into_acquisition(relay, ownership.route()));
        }
    };

    buckets::create_if_missing(connection, sql, ownership.route()).await?;
    let is_paused = relay_row::create_lease(connection, sql, relay, &ownership, &fingerprint).await?;

    let shortfall = buckets::shortfall(connection, sql, &ownership).await?;

    // A relay yields if it cannot deliver, or if its process is too busy.
    let wanted = if relay.reports.has_yielded(ownership.route()) { 0 } else { shortfall };
    let taken = buckets::take(connection, sql, &ownership, wanted).await?;

    session.commit().await?;

    // A restarted relay must not publish on a paused route before its first renewal.
    ownership.is_paused = is_paused || relay.is_route_held(ownership.route());
    Ok(Acquisition::Owned(buckets::add_to(ownership, taken)))
}

/// Takes free buckets until a relay that already has a lease has its part.
pub(crate) async fn take_more(
    sessions: &Sessions,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
) -> Result<Acquisition, StoreError> {
    sessions.within("acquiring buckets", CALL_TIMEOUT, take_more_inner(sessions, sql, relay, ownership)).await
}

async fn take_more_inner(
    sessions: &Sessions,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
) -> Result<Acquisition, CallError> {
    // This can wait for another relay's acquisition, so it must not occupy the connection reserved for renewals.
    let mut session = sessions.open().await?;

    expire_leases(&mut session, sql, RoleCheck::Skip).await?;

    let admission = begin_acquisition(&mut session, sql, relay, ownership).await?;
    if let Admission::Refused(standby) = admission {
        session.commit().await?;
        return Ok(standby.into_acquisition(relay, ownership.route()));
    }

    let connection = session.connection();
    let has_lease = relay_row::lock_lease(connection, sql, ownership).await?;
    if !has_lease {
        session.roll_back().await?;
        return Ok(Acquisition::Lost);
    }

    // Yielding needs no check here. A renewal records it, and the relay is then left out when buckets are divided.
    let shortfall = buckets::shortfall(connection, sql, ownership).await?;

    // A held route must not publish, or its events could overtake those in a leftover queue. The relay sees a new hold
    // only at its next renewal, so it takes no buckets that it would publish until then.
    let wanted = if relay.is_route_held(ownership.route()) { 0 } else { shortfall };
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
/// whether this relay may take buckets, given its list of routes and its address.
async fn begin_acquisition(
    session: &mut Session<'_>,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    ownership: &Ownership,
) -> Result<Admission, CallError> {
    let selection = &ownership.selection;
    let route = selection.name();
    let address = relay.reports.address(route);
    let address = address.as_deref();

    session.begin(&sql.begin, CALL_TIMEOUT).await?;
    let connection = session.connection();
    let config = active_config::lock(connection, sql, relay.queues, selection.routes()).await?;
    let destinations = Destinations::read_locked(connection, sql).await?;

    // A barred relay must not activate its routes, which would change the outbox's pauses and queues.
    if let Some(reason) = destinations.why_barred(selection, address) {
        let standby = Standby::for_destination(&config.our_fingerprint, &reason, config.paused_routes());
        return Ok(Admission::Refused(standby));
    }
    destinations.evict_printers(connection, sql, route, address, &config.our_fingerprint).await?;

    let standby = match active_config::activate(connection, sql, relay.queues, selection.routes(), config).await? {
        ActiveConfig::Ours { fingerprint, paused_routes } => {
            let Some(difference) = destinations.difference(route, address) else {
                destinations.record_admission(connection, sql, selection, address).await?;
                return Ok(Admission::Granted { fingerprint });
            };
            Standby::for_destination(&fingerprint, &difference, paused_routes)
        }
        ActiveConfig::Others(conflict) => Standby::for_routes(ownership, conflict),
    };

    Ok(Admission::Refused(standby))
}

/// Whether a relay may take buckets.
enum Admission {
    /// It may, and its routes are the active ones.
    Granted { fingerprint: String },
    /// It must stand by.
    Refused(Standby),
}

/// Whether the first transaction also checks that the database role can deliver events, as it does for a new lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoleCheck {
    Run,
    Skip,
}
