//! Route membership, leases and bucket ownership. Each method is one atomic statement.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outbox_core::{
    Acquisition, Buckets, Ownership, Peers, Renewal, RouteReport, Routes, Selection, Standing, fair_share,
};
use tokio::time::Instant;
use uuid::Uuid;

/// The in-memory equivalent of the `relays` and `buckets` tables.
#[derive(Debug, Default)]
pub(super) struct Owners {
    routes: BTreeMap<String, Route>,
    /// Incremented on each join, to order relays by seniority.
    joined: u64,
    /// The routes that an operator has paused.
    paused: BTreeSet<String>,
}

#[derive(Debug, Default)]
struct Route {
    members: BTreeMap<Uuid, Member>,
    /// Each bucket's latest owner, or `None` after a release, and its fencing token.
    buckets: BTreeMap<u16, (Option<Uuid>, i64)>,
    /// For each bucket, the number of consecutive owners that stopped without releasing it. Absent if zero.
    deaths: BTreeMap<u16, u32>,
}

#[derive(Debug)]
struct Member {
    lease_end: Instant,
    joined: u64,
    started_at: Instant,
    /// Until this time, the relay is counted when the buckets are divided among relays. `None` for a new relay, until
    /// it renews its lease at least a third of a lease period after joining.
    shares_until: Option<Instant>,
    /// The relay's complete route configuration.
    routes: Routes,
    /// What the relay stored when it joined or last renewed its lease.
    report: RouteReport,
}

impl Route {
    /// Removes members whose lease has expired, which frees their buckets.
    fn expire(&mut self, now: Instant) {
        self.members.retain(|_, member| member.lease_end > now);
    }

    fn is_owned(&self) -> bool {
        self.buckets.values().any(|(owner, _)| owner.is_some_and(|owner| self.members.contains_key(&owner)))
    }

    fn standing(&self, ownership: &Ownership, now: Instant) -> Standing {
        let live = |(id, member): &(&Uuid, &Member)| **id == ownership.owner || member.lease_end > now;
        let relays = self.members.iter().filter(live).count();
        let shares = |(id, member): &(&Uuid, &Member)| {
            member.shares_until.is_some_and(|until| **id == ownership.owner || until.min(member.lease_end) > now)
        };
        let sharing: Vec<u64> = self.members.iter().filter(shares).map(|(_, member)| member.joined).collect();
        let own = self.members.get(&ownership.owner).filter(|member| member.shares_until.is_some());
        let before = own.map(|own| sharing.iter().filter(|joined| **joined < own.joined).count());
        let free = self.free(ownership, now).count();
        let has_yielded = self.members.get(&ownership.owner).is_some_and(|member| member.report.has_yielded);
        let share = if has_yielded { 0 } else { fair_share(sharing.len(), before, ownership.tokens.len()) };
        Standing { relays, share, free }
    }

    /// Standby relays are not recorded, so the result covers only relays with the same routes.
    fn peers(&self, own: Uuid, now: Instant) -> Peers {
        let mut peers = Peers::default();
        for (id, member) in &self.members {
            if *id != own && member.lease_end > now {
                peers.add(&member.report);
            }
        }
        peers
    }

    fn free<'a>(&'a self, ownership: &'a Ownership, now: Instant) -> impl Iterator<Item = u16> + 'a {
        let is_unowned = move |owner: &Option<Uuid>| match owner {
            Some(owner) => self.members.get(owner).is_none_or(|member| member.lease_end <= now),
            None => true,
        };
        let is_free = move |(bucket, (owner, _)): &(&u16, &(Option<Uuid>, i64))| {
            let unknown = *owner == Some(ownership.owner) && !ownership.tokens.contains_key(*bucket);
            unknown || (*owner != Some(ownership.owner) && is_unowned(owner))
        };
        self.buckets.iter().filter(is_free).map(|(bucket, _)| *bucket)
    }

    /// Frees the buckets of a relay that rejoins, and counts an unclean exit for each. With PostgreSQL, each run has a
    /// new ID and the previous run's buckets become free when its lease expires; here they are freed immediately.
    fn free_after_restart(&mut self, owner: Uuid) {
        for (bucket, row) in self.buckets.iter_mut().filter(|(_, row)| row.0 == Some(owner)) {
            row.0 = None;
            *self.deaths.entry(*bucket).or_default() += 1;
        }
    }

    fn take(&mut self, mut ownership: Ownership, now: Instant) -> Acquisition {
        let missing = self.standing(&ownership, now).share.saturating_sub(ownership.tokens.len());
        // If the response to an earlier acquisition was lost, the relay owns buckets without knowing it. Return those
        // first, even if they exceed its fair share.
        let (mut taken, unowned): (Vec<u16>, Vec<u16>) =
            self.free(&ownership, now).partition(|bucket| self.buckets[bucket].0 == Some(ownership.owner));
        taken.extend(unowned.iter().take(missing.saturating_sub(taken.len())));
        for bucket in taken {
            if let Some((owner, token)) = self.buckets.get_mut(&bucket) {
                if owner.is_some_and(|owner| owner != ownership.owner) {
                    *self.deaths.entry(bucket).or_default() += 1;
                }
                (*owner, *token) = (Some(ownership.owner), *token + 1);
                ownership.tokens.insert(bucket, *token);
                if let Some(deaths) = self.deaths.get(&bucket) {
                    ownership.deaths.insert(bucket, *deaths);
                }
            }
        }
        Acquisition::Owned(ownership)
    }
}

impl Owners {
    /// Counts the route's buckets owned by each relay with an unexpired lease.
    pub(super) fn shares(&self, route: &str, now: Instant) -> BTreeMap<Uuid, usize> {
        let mut shares = BTreeMap::new();
        let Some(route) = self.routes.get(route) else { return shares };
        for owner in route.buckets.values().filter_map(|(owner, _)| *owner) {
            if route.members.get(&owner).is_some_and(|member| member.lease_end > now) {
                *shares.entry(owner).or_default() += 1;
            }
        }
        shares
    }

    /// Returns the route configuration of a live bucket owner, if it differs from `routes`.
    fn conflicting_routes(&mut self, routes: &Routes, now: Instant) -> Option<Routes> {
        for route in self.routes.values_mut() {
            route.expire(now);
        }
        let owners = self.routes.values().filter(|route| route.is_owned()).flat_map(|route| {
            let owns = |id: &Uuid| route.buckets.values().any(|(owner, _)| *owner == Some(*id));
            route.members.iter().filter(move |(id, _)| owns(id)).map(|(_, member)| &member.routes)
        });
        owners.into_iter().find(|other| *other != routes).cloned()
    }

    fn standby(&self, selection: &Selection, in_force: &Routes) -> Acquisition {
        let difference = selection.routes().difference(in_force);
        Acquisition::Standby { difference, is_paused: self.paused.contains(selection.name()) }
    }

    /// Joins the route and takes free buckets. If the relay is already a member, it is treated as restarted.
    pub(super) fn acquire(
        &mut self,
        selection: &Selection,
        owner: Uuid,
        lease: Duration,
        report: RouteReport,
        now: Instant,
    ) -> Acquisition {
        if let Some(in_force) = self.conflicting_routes(selection.routes(), now) {
            return self.standby(selection, &in_force);
        }
        let is_paused = self.paused.contains(selection.name());
        self.joined += 1;
        let route = self.routes.entry(selection.name().to_owned()).or_default();
        if route.buckets.is_empty() {
            route.buckets = Buckets::ALL.iter().map(|bucket| (bucket, (None, 0))).collect();
        }
        route.free_after_restart(owner);
        let (joined, routes) = (self.joined, selection.routes().clone());
        let member = Member { lease_end: now + lease, joined, started_at: now, shares_until: None, routes, report };
        route.members.insert(owner, member);
        let joining = Ownership {
            selection: selection.clone(),
            owner,
            lease,
            tokens: BTreeMap::new(),
            deaths: BTreeMap::new(),
            is_paused,
        };
        route.take(joining, now)
    }

    pub(super) fn take_more(&mut self, ownership: &Ownership, now: Instant) -> Acquisition {
        if let Some(in_force) = self.conflicting_routes(ownership.selection.routes(), now) {
            return self.standby(&ownership.selection, &in_force);
        }
        match self.member(ownership) {
            Some(route) => route.take(ownership.clone(), now),
            None => Acquisition::Lost,
        }
    }

    /// Returns the route if the relay is still a member and has not reacquired any of these buckets with a newer token.
    fn member(&mut self, ownership: &Ownership) -> Option<&mut Route> {
        let route = self.routes.get_mut(ownership.route())?;
        let is_reacquired = |(bucket, token): (&u16, &i64)| {
            route.buckets.get(bucket).is_some_and(|row| row.0 == Some(ownership.owner) && row.1 != *token)
        };
        let is_member = route.members.contains_key(&ownership.owner) && !ownership.tokens.iter().any(is_reacquired);
        is_member.then_some(route)
    }

    pub(super) fn renew(&mut self, ownership: &Ownership, report: RouteReport, now: Instant) -> Renewal {
        let Some(route) = self.member(ownership) else { return Renewal::Lost };
        if let Some(member) = route.members.get_mut(&ownership.owner) {
            member.lease_end = now + ownership.lease;
            member.report = report;
            if member.report.has_yielded {
                member.shares_until = None;
            } else if member.shares_until.is_some() || now >= member.started_at + ownership.lease / 3 {
                member.shares_until = Some(now + ownership.lease / 2);
            }
        }
        let standing = route.standing(ownership, now);
        let peers = route.peers(ownership.owner, now);
        Renewal::Held { standing, is_paused: self.paused.contains(ownership.route()), peers }
    }

    pub(super) fn give_back(&mut self, ownership: &Ownership, buckets: Buckets) {
        let Some(route) = self.routes.get_mut(ownership.route()) else { return };
        for (bucket, token) in ownership.tokens.iter().filter(|(bucket, _)| buckets.contains(**bucket)) {
            if let Some(row) = route.buckets.get_mut(bucket)
                && *row == (Some(ownership.owner), *token)
            {
                row.0 = None;
            }
        }
    }

    pub(super) fn release(&mut self, ownership: &Ownership) {
        let Some(route) = self.member(ownership) else { return };
        route.members.remove(&ownership.owner);
        let owned = route.buckets.iter_mut().filter(|(_, (owner, _))| *owner == Some(ownership.owner));
        for (bucket, (owner, _)) in owned {
            *owner = None;
            route.deaths.remove(bucket);
        }
    }

    pub(super) fn forget_deaths(&mut self, ownership: &Ownership, buckets: Buckets) {
        let Some(route) = self.routes.get_mut(ownership.route()) else { return };
        for bucket in ownership.only(buckets).tokens.keys() {
            if route.buckets.get(bucket).is_some_and(|(owner, _)| *owner == Some(ownership.owner)) {
                route.deaths.remove(bucket);
            }
        }
    }

    /// The highest count of consecutive unclean exits among the route's buckets.
    pub(super) fn deaths(&self, route: &str) -> u32 {
        self.routes.get(route).and_then(|route| route.deaths.values().copied().max()).unwrap_or(0)
    }

    pub(super) fn set_paused(&mut self, route: &str, paused: bool) {
        if paused {
            self.paused.insert(route.to_owned());
        } else {
            self.paused.remove(route);
        }
    }

    pub(super) fn age_relays(&mut self, route: &str) {
        for member in self.routes.get_mut(route).into_iter().flat_map(|route| route.members.values_mut()) {
            member.shares_until = Some(member.lease_end);
        }
    }

    pub(super) fn end_leases(&mut self, route: &str, now: Instant) {
        for member in self.routes.get_mut(route).into_iter().flat_map(|route| route.members.values_mut()) {
            member.lease_end = now;
        }
    }

    /// Whether `ownership` holds the bucket's latest fencing token.
    pub(super) fn is_current(&self, ownership: &Ownership, bucket: u16) -> bool {
        let last = self.routes.get(ownership.route()).and_then(|route| route.buckets.get(&bucket));
        last.map(|(_, token)| token) == ownership.tokens.get(&bucket)
    }
}
