//! Another relay of the same route: aggregates go to it and come back, each a bucket of its own.

use std::collections::{BTreeMap, HashSet};

use super::{Phase, Schedule, Variant};

impl Schedule {
    /// Whether its events are delivered by this relay or by the other one of the same route.
    pub(super) fn matches_route(&self, aggregate: u64) -> bool {
        aggregate.is_multiple_of(self.routes)
    }

    pub(super) fn is_ours(&self, aggregate: u64) -> bool {
        self.matches_route(aggregate) && !self.released.contains(&aggregate) && !self.draining.contains(&aggregate)
    }

    /// Between two reads the lane is told what has become of its buckets.
    pub(super) fn update_lane_buckets(&mut self) {
        if !matches!(self.phase, Phase::Idle) {
            return;
        }
        self.lane_buckets = (0..self.aggregates).filter(|aggregate| self.is_ours(*aggregate)).collect();
        if std::mem::take(&mut self.gained) && self.variant != Variant::GainsWithoutRewind {
            self.cursor.rewind();
            if self.variant != Variant::KeepsSpillsOnGain {
                self.spilled.clear();
                self.reread_from = None;
                self.forget.append(&mut self.dropped);
            }
        }
        self.read_tokens.clone_from(&self.tokens);
    }

    /// Whether a row of the read under way is to be taken in.
    pub(super) fn is_current(&self, aggregate: u64) -> bool {
        let token = |tokens: &BTreeMap<u64, u64>| tokens.get(&aggregate).copied().unwrap_or(0);
        self.variant == Variant::AcceptsStaleRows && !self.released.contains(&aggregate)
            || self.is_ours(aggregate) && token(&self.tokens) == token(&self.read_tokens)
    }

    /// Notes what a sweep finds of our own and the memory does not know.
    pub(super) fn sweep(&mut self) {
        self.update_lane_buckets();
        let through = self.cursor.sweep_limit();
        let is_spilled = |id: i64, aggregate: u64| {
            self.spilled.get(&aggregate).is_some_and(|(first, last)| (*first..=*last).contains(&id))
        };
        let table = self
            .server
            .table
            .range(..=through)
            .filter(|(_, of)| self.lane_buckets.contains(of) && self.is_current(**of));
        let found = table.filter(|(id, aggregate)| self.cursor.is_unknown(**id) && !is_spilled(**id, **aggregate));
        self.violations.found_by_sweep += found.count();
    }

    /// The other relay, which reads what is its own at once and in order, and settles it sooner or later.
    pub(super) fn other_relay(&mut self) {
        let seen: HashSet<i64> = self.other_unsettled.iter().copied().collect();
        let table: Vec<(i64, u64)> = self.server.table.iter().map(|(id, aggregate)| (*id, *aggregate)).collect();
        for (id, aggregate) in table {
            if self.released.contains(&aggregate) && !seen.contains(&id) && self.random.one_in(2) {
                let earlier = self.other_unsettled.iter().filter_map(|id| Some((id, self.server.table.get(id)?)));
                let first = self.server.table.iter().find(|(id, of)| **of == aggregate && !seen.contains(id));
                if earlier.filter(|(_, of)| **of == aggregate).count() == 0 && first == Some((&id, &aggregate)) {
                    self.delivered.push((id, aggregate));
                    self.other_unsettled.push(id);
                }
            }
        }
        self.other_relay_settles(false);
    }

    pub(super) fn other_relay_settles(&mut self, all: bool) {
        for id in std::mem::take(&mut self.other_unsettled) {
            if all || self.random.one_in(2) {
                self.server.table.remove(&id);
            } else {
                self.other_unsettled.push(id);
            }
        }
    }

    /// One of our aggregates goes to the other relay or comes back from it.
    pub(super) fn change_owner(&mut self) {
        let aggregate = self.random.below(self.aggregates);
        if self.single_relay || !self.matches_route(aggregate) {
            return;
        }
        if self.released.contains(&aggregate) {
            // It gives back what is settled only, as we do.
            if !self.other_unsettled.iter().any(|id| self.server.table.get(id) == Some(&aggregate)) {
                self.released.remove(&aggregate);
                self.gain(aggregate);
            }
        } else if !self.draining.contains(&aggregate) {
            self.draining.insert(aggregate);
        }
        self.release_drained();
    }

    pub(super) fn gain(&mut self, aggregate: u64) {
        *self.tokens.entry(aggregate).or_default() += 1;
        self.gained = true;
    }

    /// Gives back what is being given back and of which nothing is at the broker.
    pub(super) fn release_drained(&mut self) {
        let busy = |aggregate: &u64| self.unsettled.iter().any(|id| self.server.table.get(id) == Some(aggregate));
        let undrained = self.variant == Variant::ReleasesUndrained;
        let drained: Vec<u64> =
            self.draining.iter().copied().filter(|aggregate| undrained || !busy(aggregate)).collect();
        for aggregate in drained {
            self.draining.remove(&aggregate);
            self.released.insert(aggregate);
        }
    }

    /// A row of a bucket that is being given back, or was since it was read.
    pub(super) fn discard_row(&mut self, id: i64) {
        if self.variant != Variant::KeepsReleasedIds {
            self.forget.push(id);
        }
    }
}
