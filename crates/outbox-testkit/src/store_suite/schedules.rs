//! Checks for loss, duplicates and reordering under random interleavings of producers and readers.

use std::collections::{BTreeMap, BTreeSet};

use outbox_core::{Claimed, EventId, Lane, NewEvent, Payload, ReadRequest, RouteReport, Routes, Selection, Store};

use super::routes::filter;
use super::{LEASE, OpenTransaction, ROUTE, StoreHarness, event, event_ids, forward, read, settle};
use crate::tier::workload;

const STEPS: usize = 150;
const AGGREGATES: usize = 3;
const WRITERS: usize = 4;

/// Producers lock an aggregate, insert, and commit or roll back much later, interleaved with reads of any size and with
/// settles. Exactly the committed events are read, once each and in insertion order per aggregate.
pub async fn random_interleavings_preserve_events_and_order(harness: &dyn StoreHarness) {
    run(harness, &Routes::everything(ROUTE)).await;
}

/// Runs the same random interleavings with two routes and a lane for each. Every event is read only by its own route.
pub async fn random_interleavings_with_two_routes_preserve_events_and_order(harness: &dyn StoreHarness) {
    run(harness, &Routes::new([("carts", filter(&["cart"], &[])), ("rest", filter(&[], &[]))]).expect("valid routes"))
        .await;
}

async fn run(harness: &dyn StoreHarness, routes: &Routes) {
    let store = harness.relay().await;
    let mut owned = Vec::new();
    for (name, _) in routes.iter() {
        let selection = routes.selection(name).expect("the route exists");
        owned.push(
            store
                .acquire(&selection, LEASE, &RouteReport::default())
                .await
                .expect("acquire failed")
                .owned()
                .expect("the route is free"),
        );
    }
    for seed in 1..=workload(2, 4, 12) {
        let mut readers = Vec::new();
        for ownership in &owned {
            let (lane, selection) = (super::open(&*store, ownership).await, ownership.selection.clone());
            readers.push(Reader { lane, selection, forget: Vec::new() });
        }
        let mut schedule = Schedule::new(seed, harness, &*store, readers);
        for _ in 0..STEPS {
            schedule.step().await;
        }
        schedule.finish().await;
        assert_eq!(harness.remaining().await, [], "seed {seed}");
    }
}

/// Creates an event. Every third aggregate is a cart, which has its own route in the two-route check.
fn aggregate_event(name: &str, aggregate: usize, number: usize) -> NewEvent {
    match aggregate % 3 {
        1 => NewEvent::new("cart", name, "order.changed", Payload::raw_json("{}")),
        _ => event(name, number),
    }
}

struct Reader {
    lane: Box<dyn Lane>,
    selection: Selection,
    forget: Vec<i64>,
}

struct Writer {
    transaction: Box<dyn OpenTransaction>,
    /// The aggregate and ID of each inserted event. These aggregates stay locked until the transaction ends.
    written: Vec<(usize, EventId)>,
}

struct Schedule<'a> {
    seed: u64,
    random: u64,
    harness: &'a dyn StoreHarness,
    store: &'a dyn Store,
    readers: Vec<Reader>,
    writers: [Option<Writer>; WRITERS],
    /// Each aggregate's committed events in insertion order, which the aggregate lock makes equal to commit order.
    committed: BTreeMap<usize, Vec<EventId>>,
    read: Vec<Claimed>,
    /// Events that were read but not yet settled, each with the index of its reader.
    unsettled: Vec<(usize, Claimed)>,
}

impl<'a> Schedule<'a> {
    fn new(seed: u64, harness: &'a dyn StoreHarness, store: &'a dyn Store, readers: Vec<Reader>) -> Self {
        Self {
            seed,
            random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            harness,
            store,
            readers,
            writers: [const { None }; WRITERS],
            committed: BTreeMap::new(),
            read: Vec::new(),
            unsettled: Vec::new(),
        }
    }

    /// Returns a random number below `bound`. Xorshift makes the schedule for a seed the same on every machine.
    fn below(&mut self, bound: usize) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        // The conversion cannot fail, because the remainder is below `bound`.
        usize::try_from(self.random % (bound as u64)).unwrap_or(0)
    }

    async fn step(&mut self) {
        match self.below(20) {
            0..=10 => self.write().await,
            11..=16 => {
                let limit = [1, 2, 5, 100][self.below(4)];
                let reader = self.below(self.readers.len());
                self.read(reader, limit).await;
            }
            _ => self.settle_some().await,
        }
    }

    async fn write(&mut self) {
        let slot = self.below(WRITERS);
        let Some(mut writer) = self.writers[slot].take() else {
            let transaction = self.harness.begin().await;
            self.writers[slot] = Some(Writer { transaction, written: Vec::new() });
            return;
        };
        if writer.written.len() < 3 && self.below(3) > 0 {
            let aggregate = self.below(AGGREGATES);
            let others = self.writers.iter().flatten().flat_map(|writer| &writer.written);
            let locked = others.map(|(aggregate, _)| *aggregate).any(|locked| locked == aggregate);
            // A real producer would wait for the lock; this one skips the step instead.
            if !locked {
                let number = writer.written.len();
                let id = writer
                    .transaction
                    .insert(aggregate_event(&format!("{}-{aggregate}", self.seed), aggregate, number))
                    .await;
                writer.written.push((aggregate, id));
            }
            self.writers[slot] = Some(writer);
        } else if self.below(8) == 0 {
            writer.transaction.rollback().await;
        } else {
            self.commit(writer).await;
        }
    }

    async fn commit(&mut self, writer: Writer) {
        writer.transaction.commit().await;
        for (aggregate, id) in writer.written {
            self.committed.entry(aggregate).or_default().push(id);
        }
    }

    async fn read(&mut self, index: usize, limit: usize) -> bool {
        let reader = &mut self.readers[index];
        let request = ReadRequest { forget: std::mem::take(&mut reader.forget), ..forward(limit) };
        let batch = read(&mut *reader.lane, request).await;
        for Claimed { envelope, .. } in &batch.events {
            let is_match = reader.selection.matches(&envelope.aggregate_type, &envelope.event_type);
            assert!(is_match, "seed {}: {} belongs to another route", self.seed, envelope.id);
        }
        self.read.extend(batch.events.iter().cloned());
        let is_drained = batch.events.is_empty() && batch.complete;
        self.unsettled.extend(batch.events.into_iter().map(|event| (index, event)));
        is_drained
    }

    async fn settle_some(&mut self) {
        let count = self.below(self.unsettled.len() + 1);
        let (indices, confirmed): (Vec<_>, Vec<_>) = self.unsettled.drain(..count).unzip();
        settle(self.store, &confirmed).await;
        for (index, event) in indices.into_iter().zip(confirmed) {
            self.readers[index].forget.push(event.envelope.id);
        }
    }

    async fn finish(mut self) {
        for slot in 0..WRITERS {
            if let Some(writer) = self.writers[slot].take() {
                self.commit(writer).await;
                self.read(0, 1).await;
            }
        }
        for index in 0..self.readers.len() {
            let mut empty_reads = 0;
            while empty_reads < 3 {
                empty_reads = if self.read(index, 5).await { empty_reads + 1 } else { 0 };
            }
        }
        let unsettled: Vec<_> = self.unsettled.drain(..).map(|(_, event)| event).collect();
        settle(self.store, &unsettled).await;

        let seed = self.seed;
        let read = event_ids(&self.read);
        let distinct: BTreeSet<_> = read.iter().copied().collect();
        assert_eq!(distinct.len(), read.len(), "seed {seed}: an event was read twice");
        let committed: BTreeSet<_> = self.committed.values().flatten().copied().collect();
        assert_eq!(distinct, committed, "seed {seed}: the events read differ from those committed");
        for (aggregate, expected) in &self.committed {
            let name = format!("{seed}-{aggregate}");
            let events = self.read.iter().filter(|event| event.envelope.aggregate_id == name).cloned();
            assert_eq!(event_ids(&events.collect::<Vec<_>>()), *expected, "seed {seed}: order of {name}");
        }
    }
}
