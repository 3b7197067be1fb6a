//! Renews a relay's lease on a route, and finds out how many of the route's buckets the relay should own: its share.
//! A relay with more than its share then releases some.
//!
//! The buckets are divided among the relays that have a lease, except for those that:
//!
//! - are new, or overdue with their renewal. Otherwise a crash-looping relay would take buckets from healthy ones and
//!   not publish them.
//! - have yielded, because they cannot deliver, are shutting down or their process is busier.
//!
//! A renewal is also how relays exchange information. Each stores its state with its lease, and reads the others'.

use outbox_core::unstable::LeaseState;
use outbox_core::{Condition, Ownership, Renewal, StoreError};

use crate::db::allowance::CallKind;
use crate::db::prepared::{self, Call, Prepared, Settings};
use crate::db::schema::text_literal;
use crate::db::session::{CallError, Sessions};
use crate::store::liveness::{CrashDetector, Piggybacked};
use crate::store::ownership::{CALL_TIMEOUT, OwnershipSql, ThisRelay};
use crate::store::roster::Roster;

/// Extends a lease, and returns what the response says about the route and its other relays. `condition` is the
/// route's health, which is stored with the lease.
pub(super) async fn renew(
    sessions: &Sessions,
    sql: &OwnershipSql,
    ownership: &Ownership,
    condition: &Condition,
    relay: ThisRelay<'_>,
) -> Result<Renewal, StoreError> {
    let route = ownership.route();

    let state = relay.reports.build_lease_state(route, condition.clone());
    let has_yielded = relay.reports.has_yielded(route);
    let was_paused = state.report.as_ref().is_some_and(|report| report.is_paused);

    let request = RenewalRequest { ownership, state, has_yielded, detector: relay.detector };
    let Some(mut roster) = request.send(sessions, sql).await? else { return Ok(Renewal::Lost) };

    // A cut-over's commit replaces a hold with a pause. A statement that spans the commit sees neither, so only a
    // second one proves that the route may resume.
    let waits_for_queue = relay.is_route_held(route);
    if was_paused && !roster.is_paused && !waits_for_queue {
        let Some(second) = request.send(sessions, sql).await? else { return Ok(Renewal::Lost) };
        roster = second;
    }

    let owned_bucket_count = ownership.tokens.len(); // one fencing token for each
    let mut standing = roster.standing(owned_bucket_count);
    if has_yielded {
        standing.share = 0;
    }

    relay.reports.record_competitor(route, roster.competitor());

    let is_paused = roster.is_paused || waits_for_queue;
    Ok(Renewal::Held { standing, is_paused, peers: roster.into_peers(relay.reports.has_fault()) })
}

/// What a renewal stores with the lease.
struct RenewalRequest<'a> {
    ownership: &'a Ownership,
    /// What the other relays and operators read about this relay.
    state: LeaseState,
    has_yielded: bool,
    detector: Option<&'a CrashDetector>,
}

impl RenewalRequest<'_> {
    /// Extends the lease, and returns the list of the route's relays. Returns `None` if the lease is lost.
    async fn send(&self, sessions: &Sessions, sql: &OwnershipSql) -> Result<Option<Roster>, StoreError> {
        // This waits only at startup and has a short timeout of its own.
        if let Some(detector) = self.detector {
            detector.wait_for_liveness_lock().await;
        }

        // A third of the lease leaves time for two more attempts before it expires.
        let timeout = CALL_TIMEOUT.min(self.ownership.lease / 3);
        let settings = Settings::new(timeout, sql.lock_wait);
        sessions.within("renewing the lease", timeout, self.send_inner(sessions, &sql.renew, settings)).await
    }

    /// Runs `renew.sql`. If the crash detector has a check to make, both share a round trip.
    async fn send_inner(
        &self,
        sessions: &Sessions,
        renew: &Prepared,
        settings: Settings<'_>,
    ) -> Result<Option<Roster>, CallError> {
        let mut session = sessions.open_for(CallKind::Lease).await?;

        let with_check = match self.detector {
            Some(detector) => {
                detector.check_with(&mut session, settings, &[Call::new(renew, &self.arguments())]).await?
            }
            None => Piggybacked::NotSent,
        };

        let rows = match with_check {
            Piggybacked::Rows(rows) => rows,
            // Renewing twice only extends the lease again. The arguments are computed anew, because the check may have
            // changed the marker in them.
            Piggybacked::NotSent | Piggybacked::Outdated => {
                prepared::transaction(&mut session, settings, &[Call::new(renew, &self.arguments())]).await?
            }
        };

        session.keep(); // returns the connection to the pool
        Ok(Roster::decode(&rows, self.state.address.as_deref())?)
    }

    /// Returns the arguments of `renew.sql`.
    fn arguments(&self) -> [String; 5] {
        // The marker names this relay's liveness lock. If that disappears, other relays end this lease early.
        let liveness = self.detector.and_then(CrashDetector::marker);
        let state = LeaseState { liveness, ..self.state.clone() };

        let values = [
            self.ownership.owner.to_string(),
            self.ownership.lease.as_secs_f64().to_string(),
            state.into_json(),
            self.has_yielded.to_string(),
            self.ownership.buckets().bits().cast_signed().to_string(),
        ];
        values.map(|value| text_literal(&value))
    }
}
