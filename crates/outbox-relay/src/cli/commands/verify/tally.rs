//! Sorts the events that an inbox lacks by what can be said about them. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use outbox_pg::inbox::verify::Publication;
use serde::Serialize;

#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// The inbox may have forgotten earlier events.
    pub(super) inbox_start: SystemTime,
    /// Later events may still be on their way.
    pub(super) horizon: SystemTime,
    /// How many overdue events are kept for the list.
    pub(super) limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Type {
    pub(super) aggregate_type: String,
    pub(super) event_type: String,
}

impl Type {
    pub(super) fn of(event: &Publication) -> Self {
        Self { aggregate_type: event.aggregate_type.clone(), event_type: event.event_type.clone() }
    }
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) published: u64,
    pub(super) skipped: u64,
    /// Their route leads to no broker.
    pub(super) elsewhere: u64,
    pub(super) arrived: u64,
    pub(super) arrived_types: BTreeSet<Type>,
    /// Those that arrived in the period in which the inbox's events are counted.
    pub(super) received_in_period: u64,
    pub(super) on_their_way: u64,
    /// Those on their way that were sent again, perhaps because they were missing.
    pub(super) replaying: u64,
    pub(super) too_old: u64,
    pub(super) overdue: u64,
    pub(super) overdue_types: BTreeSet<Type>,
    pub(super) listed: Vec<Publication>,
    /// The first and the last publication of an overdue event.
    pub(super) period: Option<(SystemTime, SystemTime)>,
    /// The absent events of the types that were set apart. They count as neither overdue nor on their way.
    pub(super) apart: BTreeMap<Type, u64>,
}

impl Tally {
    pub(super) fn setting_apart(types: BTreeSet<Type>) -> Self {
        Self { apart: types.into_iter().map(|kind| (kind, 0)).collect(), ..Self::default() }
    }

    pub(super) fn add_arrived(&mut self, event: Publication) {
        self.arrived += 1;
        self.arrived_types.insert(Type { aggregate_type: event.aggregate_type, event_type: event.event_type });
    }

    pub(super) fn add_absent(&mut self, event: Publication, bounds: Bounds) {
        let at = event.published_at;
        let kind = Type::of(&event);

        if event.replayed_from.unwrap_or(at) < bounds.inbox_start {
            self.too_old += 1;
        } else if let Some(count) = self.apart.get_mut(&kind) {
            *count += 1;
        } else if at >= bounds.horizon {
            self.on_their_way += 1;
            self.replaying += u64::from(event.replayed_from.is_some());
        } else {
            self.overdue += 1;
            self.overdue_types.insert(kind);
            self.period = Some(self.period.map_or((at, at), |(first, last)| (first.min(at), last.max(at))));
            if self.listed.len() < bounds.limit {
                self.listed.push(event);
            }
        }
    }
}
