//! Counts the events of a producer's history by what became of them at a consumer. Does no I/O.
//!
//! An event has arrived if the inbox has its ID. For any other, [`Tally::add_absent`] decides whether it should have
//! arrived by now.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use outbox_pg::inbox::verify::Publication;
use serde::Serialize;

/// The counts of one pass over the history.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) published: u64,
    /// Absent, but of a type that the consumer does not want.
    pub(super) skipped: u64,
    /// Absent, but routed only to destinations that a consumer cannot subscribe to, such as webhooks.
    pub(super) routed_to_no_broker: u64,

    pub(super) arrived: u64,
    pub(super) arrived_types: BTreeSet<TypeNames>,
    /// The arrived events that the consumer received within the comparison's receiving period. The command subtracts
    /// them from all arrivals in that period, to count the events of other producers.
    pub(super) received_in_period: u64,

    /// Absent, but published so recently that they may still arrive: after [`Bounds::overdue_before`].
    pub(super) on_their_way: u64,
    /// The events on their way that an operator has replayed, perhaps because they were missing.
    pub(super) replaying: u64,
    /// Absent, but so old that the inbox may have purged their IDs.
    pub(super) too_old: u64,
    /// The absent events of types that the consumer has never received. They count as neither overdue nor on their way.
    pub(super) never_received: BTreeMap<TypeNames, u64>,

    /// Absent, although they should have arrived.
    pub(super) overdue: u64,
    pub(super) overdue_types: BTreeSet<TypeNames>,
    /// When the overdue events were published.
    pub(super) overdue_period: Option<Period>,
    /// Overdue events, up to [`Bounds::max_overdue_events`].
    pub(super) overdue_events: Vec<Publication>,
}

impl Tally {
    /// Returns an empty tally that counts the absent events of these types separately.
    pub(super) fn with_never_received(types: BTreeSet<TypeNames>) -> Self {
        Self { never_received: types.into_iter().map(|kind| (kind, 0)).collect(), ..Self::default() }
    }

    pub(super) fn add_arrived(&mut self, event: Publication) {
        self.arrived += 1;
        self.arrived_types.insert(TypeNames { aggregate_type: event.aggregate_type, event_type: event.event_type });
    }

    pub(super) fn add_absent(&mut self, event: Publication, bounds: Bounds) {
        // A replayed event has a new time of publication. The consumer may have received it the first time, so that
        // time decides whether the inbox can have purged its ID.
        let first_published_at = event.replayed_from.unwrap_or(event.published_at);
        let kind = TypeNames::of(&event);

        if first_published_at < bounds.inbox_start {
            self.too_old += 1;
        } else if let Some(count) = self.never_received.get_mut(&kind) {
            *count += 1;
        } else if event.published_at >= bounds.overdue_before {
            self.on_their_way += 1;
            if event.replayed_from.is_some() {
                self.replaying += 1;
            }
        } else {
            self.add_overdue(event, kind, bounds.max_overdue_events);
        }
    }

    fn add_overdue(&mut self, event: Publication, kind: TypeNames, max_overdue_events: usize) {
        self.overdue += 1;
        self.overdue_types.insert(kind);

        let at = event.published_at;
        let period = self.overdue_period.get_or_insert(Period { first: at, last: at });
        period.first = period.first.min(at);
        period.last = period.last.max(at);

        if self.overdue_events.len() < max_overdue_events {
            self.overdue_events.push(event);
        }
    }
}

/// The limits by which absent events are classified and listed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// The inbox may have purged the IDs of events before this time.
    pub(super) inbox_start: SystemTime,
    /// Events that were published since this time may still be on their way.
    pub(super) overdue_before: SystemTime,
    /// The limit on [`Tally::overdue_events`]. Further ones are only counted.
    pub(super) max_overdue_events: usize,
}

/// The earliest and the latest time at which some events were published.
#[derive(Debug, Clone, Copy)]
pub(super) struct Period {
    pub(super) first: SystemTime,
    pub(super) last: SystemTime,
}

/// The names of an event's type and of its aggregate's type.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct TypeNames {
    pub(super) aggregate_type: String,
    pub(super) event_type: String,
}

impl TypeNames {
    pub(super) fn of(event: &Publication) -> Self {
        Self { aggregate_type: event.aggregate_type.clone(), event_type: event.event_type.clone() }
    }
}
