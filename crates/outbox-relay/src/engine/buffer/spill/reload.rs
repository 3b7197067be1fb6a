//! Plans one reload, which serves several aggregates.

use super::range::{IdRange, union_of_optional};
use super::sizing::{Demand, Sizing};
use crate::engine::event::AggregateHash;

/// The maximum number of aggregates in one reload: enough to fill a batch if each has one event.
const AGGREGATES_PER_RELOAD: usize = 1_000;

/// A read of some aggregates' events, with `after < id <= through`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Reload {
    pub(crate) aggregates: Vec<AggregateHash>,
    pub(crate) after: i64,
    pub(crate) through: i64,
    pub(crate) max_events: usize,
}

/// Collects the aggregates of a reload, which scans one range of IDs that covers them all.
pub(super) struct ReloadBuilder {
    sizing: Sizing,
    /// The number of all aggregates that have dropped events, and that divide the available memory among them.
    spilled_aggregates: usize,
    aggregates: Vec<AggregateHash>,
    range: Option<IdRange>,
    /// How many events the collected aggregates have space for.
    capacity: usize,
    /// Whether one of them publishes several of its events in each batch, which allows for a larger read.
    has_ordered_batches: bool,
}

impl ReloadBuilder {
    pub(super) fn new(sizing: Sizing, spilled_aggregates: usize) -> Self {
        Self {
            sizing,
            spilled_aggregates,
            aggregates: Vec::new(),
            range: None,
            capacity: 0,
            has_ordered_batches: false,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.aggregates.len() >= AGGREGATES_PER_RELOAD
    }

    pub(super) fn add(&mut self, aggregate: AggregateHash, ids: IdRange, demand: Demand) {
        self.aggregates.push(aggregate);
        self.range = union_of_optional(self.range, Some(ids));
        self.capacity = self.capacity.saturating_add(self.sizing.reload_capacity(demand, self.spilled_aggregates));
        self.has_ordered_batches |= demand.has_ordered_batches();
    }

    /// Returns `None` if no aggregate was added.
    pub(super) fn build(self) -> Option<Reload> {
        let IdRange { first, last } = self.range?;
        let limit =
            if self.has_ordered_batches { self.sizing.max_ordered_batch_reload() } else { self.sizing.batch_size };

        Some(Reload {
            aggregates: self.aggregates,
            // IDs are normally positive; saturate in case the table holds others.
            after: first.saturating_sub(1),
            through: last,
            max_events: self.capacity.min(limit),
        })
    }
}
