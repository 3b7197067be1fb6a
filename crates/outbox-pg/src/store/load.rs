//! Balances busy outboxes among processes that each serve many of them.
//!
//! A process has one [`Load`], and a [`Candidate`] for each outbox. Only an outbox with enough events to be worth
//! moving counts as busy. A process ranks itself for it by the number of its other busy outboxes; lower is better.
//!
//! 1. The relay that delivers a busy outbox stores its rank with its lease, where the other processes can read it.
//! 2. A process that would have a lower rank competes for the outbox, by starting a relay on it too.
//! 3. At each lease renewal, both relays compare their rank with that of their best competitor.
//! 4. The outranked relay finishes its work in flight and releases its events to the other, as in any
//!    rebalance. Ranks therefore affect only who delivers, not the fencing that protects against a former owner.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use parking_lot::Mutex;

/// Counts a process's busy outboxes and its claims. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Load {
    busy: Arc<AtomicU32>,
    claims: Arc<AtomicU32>,
}

impl Load {
    /// Returns the number of busy outboxes.
    #[must_use]
    pub fn busy(&self) -> u32 {
        self.busy.load(Relaxed)
    }

    /// Returns the number of claims that have no answer yet.
    #[must_use]
    pub fn claims(&self) -> u32 {
        self.claims.load(Relaxed)
    }

    /// Adds an outbox, which is quiet at first.
    #[must_use]
    pub fn candidate(&self) -> Arc<Candidate> {
        Arc::new(Candidate { load: self.clone(), state: Mutex::default() })
    }

    /// Returns the rank of an outbox with this usage. The counters include the outbox itself, so one is subtracted.
    ///
    /// Claims raise the rank of other claims, but not that of busy outboxes. Otherwise a process could lose the
    /// outboxes that it has merely by asking for more.
    fn rank(&self, usage: Usage) -> Option<u32> {
        match usage {
            Usage::Quiet => None,
            Usage::Claimed => Some((self.busy() + self.claims()).saturating_sub(1)),
            Usage::Busy => Some(self.busy().saturating_sub(1)),
        }
    }

    fn counter(&self, usage: Usage) -> Option<&AtomicU32> {
        match usage {
            Usage::Quiet => None,
            Usage::Claimed => Some(&self.claims),
            Usage::Busy => Some(&self.busy),
        }
    }
}

/// What an outbox adds to the load of a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Usage {
    /// Nothing. It has too few events to be worth moving.
    #[default]
    Quiet,
    /// The process has asked for it.
    Claimed,
    /// The process delivers its events.
    Busy,
}

/// The best rank among a route's other relays.
#[derive(Debug, Clone, Copy)]
pub(super) struct Competitor {
    pub(super) rank: u32,
    /// It joined first, so it wins a tie.
    pub(super) is_older: bool,
}

impl Competitor {
    /// Whether the competitor takes the outbox from a relay with this rank.
    const fn beats(self, rank: u32) -> bool {
        self.rank < rank || (self.rank == rank && self.is_older)
    }
}

/// One process's candidacy for one outbox.
#[derive(Debug)]
pub struct Candidate {
    load: Load,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    usage: Usage,
    /// The outbox's routes that this process leaves to a competitor. Each route has its own lease and competitor.
    outranked: HashSet<String>,
}

impl State {
    /// An outbox that is leaving for another process adds nothing to the load.
    fn counted_as(&self) -> Usage {
        if self.outranked.is_empty() { self.usage } else { Usage::Quiet }
    }
}

impl Candidate {
    /// Sets what the outbox adds to the load while it is not outranked.
    pub fn set_usage(&self, usage: Usage) {
        self.change(|state| state.usage = usage);
    }

    /// Whether it leaves any route to another process.
    #[must_use]
    pub fn is_outranked(&self) -> bool {
        !self.state.lock().outranked.is_empty()
    }

    pub(super) fn is_outranked_on(&self, route: &str) -> bool {
        self.state.lock().outranked.contains(route)
    }

    pub(super) fn rank(&self) -> Option<u32> {
        self.load.rank(self.state.lock().counted_as())
    }

    /// Decides, after a renewal, whether this process leaves the route to its `competitor`.
    ///
    /// Once the process has lost one route of the outbox, it leaves every route that has a competitor, whatever the
    /// ranks. The outbox therefore does not move back when the loads change.
    ///
    /// The process returns to a route when the competitor disappears. That happens if the competitor fails, or if it
    /// has lost too, because a loser stores no rank. The outbox therefore never stays without an owner.
    pub(super) fn record_competitor(&self, route: &str, competitor: Option<Competitor>) {
        self.change(|state| {
            let has_lost_before = !state.outranked.is_empty();
            let own_rank = self.load.rank(state.usage);
            let loses = match competitor {
                Some(competitor) => has_lost_before || own_rank.is_some_and(|rank| competitor.beats(rank)),
                None => false,
            };

            if loses {
                state.outranked.insert(route.to_owned());
            } else {
                state.outranked.remove(route);
            }
        });
    }

    /// Changes the state, and moves the outbox between the load's counters accordingly.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        let before = state.counted_as();
        change(&mut state);
        let after = state.counted_as();
        if before == after {
            return;
        }

        if let Some(counter) = self.load.counter(after) {
            counter.fetch_add(1, Relaxed);
        }
        if let Some(counter) = self.load.counter(before) {
            counter.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        self.set_usage(Usage::Quiet);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(load: &Load, count: usize) -> Vec<Arc<Candidate>> {
        (0..count).map(|_| load.candidate()).inspect(|candidate| candidate.set_usage(Usage::Busy)).collect()
    }

    const fn claim(rank: u32) -> Competitor {
        Competitor { rank, is_older: false }
    }

    #[test]
    fn owner_gives_up_outboxes_only_until_the_loads_are_level() {
        let load = Load::default();
        let outboxes = busy(&load, 9);
        outboxes.iter().for_each(|outbox| outbox.record_competitor("orders", Some(claim(3))));
        assert_eq!(outboxes.iter().filter(|outbox| outbox.is_outranked()).count(), 5);
        assert_eq!(load.busy(), 4);
        drop(outboxes);
        assert_eq!(load.busy(), 0);
    }

    #[test]
    fn claims_do_not_raise_the_rank_of_owned_outboxes() {
        let load = Load::default();
        let outboxes = busy(&load, 5);
        outboxes[3..].iter().for_each(|outbox| outbox.set_usage(Usage::Claimed));
        assert_eq!((load.busy(), load.claims()), (3, 2));
        assert_eq!((outboxes[0].rank(), outboxes[4].rank()), (Some(2), Some(4)));
    }

    #[test]
    fn tie_goes_to_the_older_relay() {
        let outboxes = busy(&Load::default(), 2);
        outboxes[0].record_competitor("orders", Some(claim(1)));
        assert_eq!(outboxes[0].rank(), Some(1));
        outboxes[0].record_competitor("orders", Some(Competitor { rank: 1, is_older: true }));
        assert_eq!(outboxes[0].rank(), None);
    }

    #[test]
    fn loser_leaves_every_route_that_has_a_competitor_and_returns_when_none_has() {
        let outboxes = busy(&Load::default(), 2);
        let outbox = &outboxes[0];
        outbox.record_competitor("orders", Some(claim(0)));
        outbox.record_competitor("audit", Some(claim(7)));
        assert!(outbox.is_outranked_on("orders") && outbox.is_outranked_on("audit"));
        outbox.record_competitor("orders", None);
        assert!(!outbox.is_outranked_on("orders") && outbox.is_outranked_on("audit"));
        outbox.record_competitor("audit", None);
        assert_eq!(outbox.rank(), Some(1));
    }
}
