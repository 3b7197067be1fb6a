//! Interprets the list of relays that a lease renewal returns. No I/O.
//!
//! - The list has the relay's peers, and also the relays with a different route configuration, on any route.
//! - The route's buckets are divided among its active relays, which leaves out those that are new, are overdue with
//!   their renewal or have yielded.
//! - A relay with a fault needs to know whether another relay could deliver.
//! - The relay with the lowest rank gets the outbox (see `load`).
//!
//! A new relay counts from its first renewal after a third of a lease, and until half a lease has passed without one.
//! Before that, it takes buckets only if no relay counts, so a crash-looping relay cannot starve healthy ones. Brief
//! disagreement is harmless, because only free buckets are taken.
//!
//! A route has 64 buckets, so relays beyond the 64th remain ready as spares.

use std::collections::HashMap;

use outbox_core::unstable::LeaseState;
use outbox_core::{Peers, Standing, fair_share};
use sqlx::Row as _;
use sqlx::postgres::PgRow;

use crate::store::load::Competitor;

/// The rows of `renew.sql`.
#[derive(Debug)]
pub(super) struct Roster {
    /// The route is paused.
    pub(super) is_paused: bool,
    /// This relay is active.
    is_active: bool,
    /// The number of buckets that could be acquired.
    free: usize,
    others: Vec<OtherRelay>,
}

impl Roster {
    /// `own_address` is where this relay sends the route's events. Returns `None` if the lease is lost.
    pub(super) fn decode(rows: &[PgRow], own_address: Option<&str>) -> sqlx::Result<Option<Self>> {
        let mut own = None;
        let mut others = Vec::new();
        for row in rows {
            // This relay's own row has no name.
            match row.try_get("name")? {
                Some(name) => others.push(OtherRelay::decode(name, row, own_address)?),
                None => own = Some(row),
            }
        }

        let Some(own) = own else { return Ok(None) };
        let free: i64 = own.try_get("free")?;
        Ok(Some(Self {
            is_paused: own.try_get("is_paused")?,
            is_active: own.try_get("is_member")?,
            free: usize::try_from(free).unwrap_or(0),
            others,
        }))
    }

    /// Returns how many buckets this relay should own, given that it has `owned` now. This must agree with
    /// `count_members.sql`, which counts the relays when buckets are acquired.
    pub(super) fn standing(&self, owned: usize) -> Standing {
        let active_peers = self.peers().filter(|peer| peer.is_active).count();
        let older_peers = self.peers().filter(|peer| peer.is_active && peer.is_older).count();

        let share = if self.is_active {
            fair_share(active_peers + 1, Some(older_peers), owned)
        } else {
            fair_share(active_peers, None, owned)
        };
        Standing { relays: self.peers().count() + 1, share, free: self.free }
    }

    /// Returns the peer with the lowest rank. On a tie, one that is older than this relay comes first. A peer that has
    /// not renewed recently is left out, because it may have crashed.
    pub(super) fn competitor(&self) -> Option<Competitor> {
        self.peers()
            .filter(|peer| peer.is_recent)
            .filter_map(|peer| Some(Competitor { rank: peer.state.rank?, is_older: peer.is_older }))
            .min_by_key(|competitor| (competitor.rank, !competitor.is_older))
    }

    /// Summarizes the other relays. If this relay `has_fault`, the summary says whether any could deliver instead.
    /// Otherwise it says only whether a peer has a fault.
    pub(super) fn into_peers(self, has_fault: bool) -> Peers {
        let mut peers = Peers::default();
        peers.any_fails = self.peers().any(|peer| peer.state.has_fault());
        if !has_fault {
            return peers;
        }

        // A relay with another configuration could take over only if all of its routes work. It has a row for each of
        // them, so group the rows by configuration and relay name.
        let mut with_other_routes: HashMap<_, Vec<_>> = HashMap::new();
        for other in self.others.into_iter().filter(|other| !other.is_overdue) {
            let report = other.state.report.unwrap_or_default();
            match other.other_routes {
                None => peers.add(&report),
                Some(fingerprint) => {
                    peers.other_routes_are_active |= other.owns_buckets;
                    let routes = with_other_routes.entry((fingerprint, other.name)).or_default();
                    routes.push(report);
                }
            }
        }

        for routes in with_other_routes.values() {
            peers.add_other(routes);
        }
        peers
    }

    fn peers(&self) -> impl Iterator<Item = &OtherRelay> {
        self.others.iter().filter(|other| other.other_routes.is_none())
    }
}

/// Another relay's row for one route.
#[derive(Debug)]
struct OtherRelay {
    name: String,
    /// The fingerprint of its route configuration if that differs, or else its address if that does. `None` for a peer.
    other_routes: Option<String>,
    /// What it stored with its last renewal.
    state: LeaseState,
    is_active: bool,
    /// It joined before this relay.
    is_older: bool,
    /// It has renewed within 3 s. Relays that share a route renew about once a second.
    is_recent: bool,
    /// It has used half of its lease without renewing.
    is_overdue: bool,
    owns_buckets: bool,
}

impl OtherRelay {
    fn decode(name: String, row: &PgRow, own_address: Option<&str>) -> sqlx::Result<Self> {
        let state: Option<&str> = row.try_get("state")?;
        let state = LeaseState::from_json(state.unwrap_or_default());

        // A relay without buckets keeps its lease if one with another address then takes them. The two are no peers.
        let other_fingerprint: Option<String> = row.try_get("other_routes")?;
        let other_address = state.address.clone().filter(|theirs| own_address.is_some_and(|own| own != theirs));

        Ok(Self {
            name,
            other_routes: other_fingerprint.or(other_address),
            state,
            is_active: row.try_get("is_active")?,
            is_older: row.try_get("is_older")?,
            is_recent: row.try_get("is_recent")?,
            is_overdue: row.try_get("is_overdue")?,
            owns_buckets: row.try_get("owns_buckets")?,
        })
    }
}
