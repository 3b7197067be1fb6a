//! Bucket leases and route membership.
//!
//! Each member of a route, which is a relay that runs it, publishes only the events of the buckets that it has leased.

use std::collections::BTreeMap;
use std::time::Duration;

use uuid::Uuid;

use crate::{Buckets, Peers, Selection};

/// A relay's lease on buckets of a route. No other relay claims their events until the lease expires.
///
/// Each bucket has a fencing token that grows with every change of owner; a write-back carries the token that was
/// valid when its event was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ownership {
    /// The route and the events that it receives.
    pub selection: Selection,
    /// The lease holder's ID, which is unique to this run of the relay. Relay names play no part in ownership.
    pub owner: Uuid,
    /// How long the lease lasts from each renewal, by the database's clock.
    pub lease: Duration,
    /// The fencing token of each owned bucket. May be empty.
    pub tokens: BTreeMap<u16, i64>,
    /// The crash count of each bucket: the number of consecutive owners that stopped without releasing it. Buckets with
    /// a count of zero are absent. Leaving the route cleanly resets the counts, as does
    /// [`Store::forget_deaths`](crate::Store::forget_deaths). Releasing individual buckets preserves them for the next
    /// owner.
    pub deaths: BTreeMap<u16, u32>,
    /// Whether the route was paused when the relay joined it. Each [`Renewal`] says whether it is paused now.
    pub is_paused: bool,
}

impl Ownership {
    /// The route's name.
    #[must_use]
    pub fn route(&self) -> &str {
        self.selection.name()
    }

    /// Returns the owned buckets.
    #[must_use]
    pub fn buckets(&self) -> Buckets {
        self.tokens.keys().copied().collect()
    }

    /// Returns a copy of this lease that covers only `buckets`.
    #[must_use]
    pub fn only(&self, buckets: Buckets) -> Self {
        Self {
            selection: self.selection.clone(),
            owner: self.owner,
            lease: self.lease,
            tokens: entries_of(buckets, &self.tokens),
            deaths: entries_of(buckets, &self.deaths),
            is_paused: self.is_paused,
        }
    }
}

/// The result of trying to join a route and lease some of its buckets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Acquisition {
    /// The relay is a member of the route. It acquired free buckets up to its share, possibly none.
    Owned(Ownership),
    /// The relay is not a member, for example because another relay detected that its lease had expired.
    Lost,
    /// The active relays have different routes, or send this route to another [address](crate::Publisher::address).
    /// They may publish the same events, so this relay must wait until all of them stop.
    Standby {
        /// How this relay differs from them, for operators. [`Routes::difference`](crate::Routes::difference) describes
        /// different routes.
        difference: String,
        /// Whether the route is paused.
        is_paused: bool,
    },
}

impl Acquisition {
    /// Returns the ownership if it includes at least one bucket.
    #[must_use]
    pub fn owned(self) -> Option<Ownership> {
        match self {
            Self::Owned(ownership) if !ownership.tokens.is_empty() => Some(ownership),
            Self::Owned(_) | Self::Lost | Self::Standby { .. } => None,
        }
    }
}

/// The result of a lease renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Renewal {
    /// The lease was extended.
    Held {
        /// The relay's share of the buckets.
        standing: Standing,
        /// Whether the route is paused. A relay keeps the lease of a paused route, but publishes nothing.
        is_paused: bool,
        /// What the other relays have reported. A relay with a [fault](crate::RouteReport::fault) decides from this
        /// whether to leave its buckets to them. One without a fault reads only [`Peers::any_fails`].
        peers: Peers,
    },
    /// The lease was lost and can never be renewed again.
    Lost,
}

impl Renewal {
    /// Whether the lease is extended.
    #[must_use]
    pub const fn is_held(&self) -> bool {
        matches!(self, Self::Held { .. })
    }
}

/// How many relays run a route, and how many of its buckets this relay should own and could acquire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Standing {
    /// The number of live relays on this route that have the same route configuration, including this one.
    pub relays: usize,
    /// The number of buckets this relay should own; see [`fair_share`](crate::fair_share). A relay is given a share
    /// once it has run for a third of its lease, and loses it if half a lease passes without a renewal.
    pub share: usize,
    /// The number of buckets that this relay could acquire. These have no owner or an expired lease, or this relay has
    /// already acquired them in a call whose response was lost.
    pub free: usize,
}

/// Copies the entries that belong to `buckets`.
fn entries_of<T: Copy>(buckets: Buckets, by_bucket: &BTreeMap<u16, T>) -> BTreeMap<u16, T> {
    by_bucket.iter().map(|(&bucket, &value)| (bucket, value)).filter(|&(bucket, _)| buckets.contains(bucket)).collect()
}
