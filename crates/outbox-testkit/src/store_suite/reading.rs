//! Checks of read limits, order, tracked IDs, reads by key and sweeps.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Waker};

use outbox_core::{EventId, Lane, NewEvent, Payload, ReadBatch, ReadRequest, ReadScope, SweepPage, Unwanted};

use super::{ROUTE, StoreHarness, event, event_ids, forward, read, read_all, reader, settle};

/// Pages respect the requested size, and together contain the backlog in ID order.
pub async fn read_respects_id_order_and_row_limit(harness: &dyn StoreHarness) {
    let names = ["a", "b", "c"];
    let inserted = harness.insert((0..25).map(|number| event(names[number % 3], number)).collect()).await;
    let (_, _, mut lane) = reader(harness).await;
    let mut seen: Vec<EventId> = Vec::new();
    for expected in [10, 10, 5, 0] {
        let batch = read(&mut *lane, forward(10)).await;
        assert_eq!((batch.events.len(), batch.late), (expected, 0), "all events were committed before the first read");
        assert!(batch.complete || expected == 10, "a read that reaches no limit must be complete");
        assert!(!batch.complete || expected < 10 || seen.len() == 25, "reported complete while events remain");
        seen.extend(event_ids(&batch.events));
    }
    assert_eq!(seen, inserted);
}

/// Batches respect the byte limit, and a larger event is returned alone.
pub async fn byte_limit_always_allows_one_event(harness: &dyn StoreHarness) {
    let of_size = |bytes: usize| NewEvent::new("order", "a", "order.changed", json_of(bytes));
    let mut events: Vec<_> = (0..10).map(|_| of_size(10_000)).collect();
    events.insert(5, of_size(200_000));
    let inserted = harness.insert(events).await;
    let (_, _, mut lane) = reader(harness).await;
    let (mut seen, mut reads) = (Vec::new(), 0);
    while seen.len() < inserted.len() {
        let batch = read(&mut *lane, ReadRequest { max_bytes: 35_000, ..forward(100) }).await;
        assert!(!batch.events.is_empty(), "the first event must be returned regardless of size");
        seen.extend(event_ids(&batch.events));
        assert!(!batch.complete || seen.len() == inserted.len(), "a read truncated by bytes must be incomplete");
        reads += 1;
    }
    assert_eq!(seen, inserted);
    assert!(reads >= 3, "{reads} reads for 300,000 bytes at 35,000 per read");

    let inserted = harness.insert(vec![event("a", 1), event("a", 2)]).await;
    for id in inserted {
        let batch = read(&mut *lane, ReadRequest { max_bytes: 1, ..forward(100) }).await;
        assert_eq!(event_ids(&batch.events), [id]);
    }
}

fn json_of(bytes: usize) -> Payload {
    Payload::raw_json(format!("\"{}\"", "x".repeat(bytes - 2)))
}

/// Reading an empty outbox succeeds and reports a complete read.
pub async fn empty_outbox_returns_empty_batch(harness: &dyn StoreHarness) {
    let (store, ownership, mut lane) = reader(harness).await;
    let batch = read(&mut *lane, forward(10)).await;
    assert!(batch.complete && batch.events.is_empty() && batch.late == 0);
    assert_eq!(lane.sweep(0).await.expect("sweep failed"), SweepPage::default());
    store.settle(ROUTE, &[]).await.expect("empty settle failed");
    assert!(store.write_back(&ownership, &[]).await.expect("empty write_back failed").is_empty());
    assert!(store.retry_states(ROUTE, &[]).await.expect("empty retry_states failed").is_empty());
}

/// A lane does not return an event twice, even when it rescans the event's ID range for late commits.
pub async fn lane_does_not_return_event_twice(harness: &dyn StoreHarness) {
    let (store, ownership, mut lane) = reader(harness).await;
    let mut open_below = harness.begin().await;
    open_below.insert(event("slow", 1)).await;
    let inserted = harness.insert(vec![event("a", 1), event("a", 2)]).await;
    let events = read_all(&mut *lane).await;
    assert_eq!(event_ids(&events), inserted);
    for _ in 0..3 {
        assert!(read_all(&mut *lane).await.is_empty());
    }
    // Settle the first event and tell the lane to forget its ID. Neither it nor the unsettled one is returned again.
    settle(&*store, &events[..1]).await;
    let request = ReadRequest { forget: vec![events[0].envelope.id], ..forward(10) };
    assert!(read(&mut *lane, request).await.events.is_empty());
    open_below.rollback().await;
    for _ in 0..3 {
        assert!(read_all(&mut *lane).await.is_empty());
    }
    // IDs are tracked per lane, so a new lane returns the unsettled event.
    let mut second = super::open(&*store, &ownership).await;
    assert_eq!(event_ids(&read_all(&mut *second).await), inserted[1..]);
}

/// An event that the relay evicted from memory is omitted from reads for new events, and returned once by a read of its
/// ordering key.
pub async fn evicted_event_is_reloaded_only_by_key(harness: &dyn StoreHarness) {
    let (_, _, mut lane) = reader(harness).await;
    // An open transaction holds back the low watermark, so that each read rescans the evicted event's ID.
    let mut open_below = harness.begin().await;
    open_below.insert(event("slow", 1)).await;
    harness.insert(vec![event("a", 1), event("b", 1), event("a", 2)]).await;
    let events = read_all(&mut *lane).await;
    let dropped = &events[2];
    let request = ReadRequest { dropped: vec![dropped.envelope.id], ..forward(10) };
    assert!(read(&mut *lane, request).await.events.is_empty());
    for _ in 0..3 {
        assert!(read_all(&mut *lane).await.is_empty());
    }
    for expected in [vec![dropped.envelope.event_id], Vec::new()] {
        let batch = read_keys(&mut *lane, vec![dropped.key], 0, dropped.envelope.id, 10).await;
        assert_eq!(event_ids(&batch.events), expected);
        assert!(batch.complete && batch.covered_through == dropped.envelope.id && batch.late == 0);
    }
    open_below.rollback().await;
    assert!(read_all(&mut *lane).await.is_empty());
}

/// A forward read may skip the events that the relay marks as unwanted, but not events of other ordering keys or late
/// commits with lower IDs. A read by key returns the skipped events. No event is returned twice.
pub async fn skipped_events_are_returned_by_key_read(harness: &dyn StoreHarness) {
    let (_, _, mut lane) = reader(harness).await;
    let mut slow = harness.begin().await;
    let late = slow.insert(event("a", 0)).await;
    let first = harness.insert(vec![event("a", 1), event("a", 2)]).await;
    let rest = harness.insert((3..8).map(|number| event(if number == 5 { "b" } else { "a" }, number)).collect()).await;
    let events = read(&mut *lane, forward(2)).await.events;
    assert_eq!(event_ids(&events), first);
    let (key, above) = (events[0].key, events[1].envelope.id);
    let request = || ReadRequest { unwanted: Unwanted { keys: vec![key], above }, ..forward(10) };
    let mut batch = read(&mut *lane, ReadRequest { dropped: vec![above], ..request() }).await;
    let mut seen = event_ids(&batch.events);
    assert!(seen.contains(&rest[2]), "another aggregate's event must not be skipped");
    let mut through = above;
    slow.commit().await;
    for _ in 0..3 {
        through = batch.passed_over.iter().fold(through, |through, (of, id)| if *of == key { *id } else { through });
        batch = read(&mut *lane, request()).await;
        seen.extend(event_ids(&batch.events));
    }
    assert!(seen.contains(&late), "an earlier event of the same aggregate must not be skipped");
    batch = read_keys(&mut *lane, vec![key], above - 1, through, 10).await;
    assert!(batch.complete && batch.events.is_sorted_by_key(|event| event.envelope.id));
    seen.extend(event_ids(&batch.events));
    let mut others = [vec![first[1], late], rest].concat();
    others.sort_unstable();
    seen.sort_unstable();
    assert_eq!(seen, others);
    assert!(read_all(&mut *lane).await.is_empty());
}

/// A read by key returns only the events with the given ordering keys and ID range that the relay does not already
/// hold, paged in ID order.
pub async fn read_by_key_filters_and_paginates(harness: &dyn StoreHarness) {
    let names = ["a", "b", "c"];
    harness.insert((0..12).map(|number| event(names[number % 3], number)).collect()).await;
    let (_, _, mut lane) = reader(harness).await;
    let events = read_all(&mut *lane).await;
    let of = |name: usize| events.iter().skip(name).step_by(3).collect::<Vec<_>>();
    let (a, b, c) = (of(0), of(1), of(2));
    let dropped = a.iter().chain(&b).map(|event| event.envelope.id).collect();
    read(&mut *lane, ReadRequest { dropped, ..forward(10) }).await;

    let through = a[2].envelope.id;
    let first = read_keys(&mut *lane, vec![a[0].key], 0, through, 2).await;
    assert_eq!(event_ids(&first.events), [a[0].envelope.event_id, a[1].envelope.event_id]);
    assert!(!first.complete && (a[1].envelope.id..through).contains(&first.covered_through));
    let second = read_keys(&mut *lane, vec![a[0].key], first.covered_through, through, 2).await;
    assert_eq!(event_ids(&second.events), [a[2].envelope.event_id]);
    assert!(second.complete && second.covered_through == through);

    // Events that the relay still holds (aggregate `c`) are omitted, `after` is exclusive, and an empty key list or
    // range returns nothing.
    let both = vec![b[0].key, c[0].key];
    let last = events[11].envelope.id;
    let batch = read_keys(&mut *lane, both, b[0].envelope.id, last, 10).await;
    assert_eq!(event_ids(&batch.events), b[1..].iter().map(|event| event.envelope.event_id).collect::<Vec<_>>());
    assert!(batch.complete && batch.covered_through == last);
    assert!(read_keys(&mut *lane, Vec::new(), 0, last, 10).await.events.is_empty());
    assert!(read_keys(&mut *lane, vec![a[0].key], last, last, 10).await.events.is_empty());
}

pub(super) async fn read_keys(
    lane: &mut dyn Lane,
    keys: Vec<u64>,
    after: i64,
    through: i64,
    max_events: usize,
) -> ReadBatch {
    read(lane, ReadRequest { scope: ReadScope::Keys { keys, after, through }, ..forward(max_events) }).await
}

/// The events of a cancelled read are returned by a later read.
pub async fn cancelled_read_loses_no_events(harness: &dyn StoreHarness) {
    let inserted = harness.insert(vec![event("a", 1), event("a", 2)]).await;
    let (_, _, mut lane) = reader(harness).await;
    let mut seen = Vec::new();
    for polls in 0..3 {
        let mut call = pin!(lane.read(forward(10)));
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..polls {
            if let std::task::Poll::Ready(batch) = call.as_mut().poll(&mut context) {
                seen.extend(event_ids(&batch.expect("read failed").events));
                break;
            }
            tokio::task::yield_now().await;
        }
    }
    seen.extend(event_ids(&read_all(&mut *lane).await));
    assert_eq!(seen, inserted);
}

/// Once reads have returned every event, a sweep reports no missed events, whether or not they have been settled.
pub async fn sweep_ignores_tracked_and_settled_events(harness: &dyn StoreHarness) {
    let (store, _, mut lane) = reader(harness).await;
    harness.insert((0..30).map(|number| event("a", number)).collect()).await;
    let events = read_all(&mut *lane).await;
    settle(&*store, &events[..10]).await;
    let forget = events[..10].iter().map(|event| event.envelope.id).collect();
    read(&mut *lane, ReadRequest { forget, ..forward(10) }).await;
    read_all(&mut *lane).await;
    assert_eq!(sweep_all(&mut *lane).await, []);
}

/// A sweep finds an event inserted below the low watermark, and reports its key.
pub async fn sweep_finds_event_below_low_watermark(harness: &dyn StoreHarness) {
    let (_, _, mut lane) = reader(harness).await;
    let mut aborted = harness.begin().await;
    aborted.insert(event("a", 1)).await;
    harness.insert(vec![event("a", 2)]).await;
    aborted.rollback().await;
    let after = read_all(&mut *lane).await;
    for _ in 0..3 {
        read_all(&mut *lane).await;
    }
    let hidden = after[0].envelope.id - 1;
    if harness.insert_with_id(hidden, event("a", 1)).await.is_none() {
        println!("NOT CLAIMED: sweep_finds_event_below_low_watermark (ids can't be chosen)");
        return;
    }
    assert!(read_all(&mut *lane).await.is_empty(), "a forward read must not scan below the low watermark");
    assert_eq!(sweep_all(&mut *lane).await, [(hidden, after[0].key)]);
}

pub(super) async fn sweep_all(lane: &mut dyn Lane) -> Vec<(i64, u64)> {
    let (mut found, mut next) = (Vec::new(), Some(0));
    while let Some(after) = next {
        let page = lane.sweep(after).await.expect("sweep failed");
        found.extend(page.unknown);
        assert!(page.next.is_none_or(|next| next > after), "a sweep must make progress");
        next = page.next;
    }
    found
}
