//! Checks of event selection and ownership with several routes.

use std::sync::Arc;

use outbox_core::{
    Acquisition, Claimed, Condition, EventId, Filter, Lane, NewEvent, Ownership, Payload, ReadRequest, ReadScope,
    RouteReport, Routes, Store,
};

use super::reading::{read_keys, sweep_all};
use super::{LEASE, StoreHarness, event_ids, forward, open, read, read_all, settle};
use crate::tier::workload;

pub(super) fn filter(aggregate_types: &[&str], event_types: &[&str]) -> Filter {
    let filter = Filter::default().aggregate_types(aggregate_types.iter().copied()).expect("valid patterns");
    filter.event_types(event_types.iter().copied()).expect("valid patterns")
}

fn new_event(aggregate_type: &str, aggregate_id: &str, event_type: &str) -> NewEvent {
    NewEvent::new(aggregate_type, aggregate_id, event_type, Payload::raw_json("{}"))
}

/// Two routes: `carts` matches all cart events, and `orders` matches order events of type `*.placed`.
fn two_routes() -> Routes {
    Routes::new([("carts", filter(&["cart"], &[])), ("orders", filter(&["order"], &["*.placed"]))])
        .expect("valid routes")
}

async fn try_acquire(store: &dyn Store, routes: &Routes, name: &str) -> Acquisition {
    let selection = routes.selection(name).expect("the route exists");
    store.acquire(&selection, LEASE, &RouteReport::default()).await.expect("acquire failed")
}

async fn acquire(store: &dyn Store, routes: &Routes, name: &str) -> Ownership {
    try_acquire(store, routes, name).await.owned().expect("a free route must be acquirable")
}

/// Creates a relay, acquires the named route and opens a lane.
async fn reader(harness: &dyn StoreHarness, routes: &Routes, name: &str) -> (Arc<dyn Store>, Box<dyn Lane>) {
    let store = harness.relay().await;
    let ownership = acquire(&*store, routes, name).await;
    let lane = open(&*store, &ownership).await;
    (store, lane)
}

/// Each event is read once, by the first matching route or otherwise by the unrouted lane, for a range of filters and
/// names.
pub async fn event_goes_to_first_matching_route(harness: &dyn StoreHarness) {
    let routes = Routes::new([
        ("exact", filter(&["order"], &["placed", "paid"])),
        ("special", filter(&["100%", "a_b", "back\\slash", "ż*ć"], &[])),
        ("by_event", filter(&[], &["*.late", "a*b*c"])),
        ("both", filter(&["or*", "cart"], &["p*", "x%"])),
        ("one_aggregate", filter(&["ord*"], &[])),
        ("unlikely", filter(&["'; DROP", "{schema}"], &["\"$1"])),
    ]);
    let routes = routes.expect("valid routes");
    let aggregate_types = [
        "order",
        "Order",
        "orders",
        "cart",
        "100%",
        "100x",
        "a_b",
        "axb",
        "back\\slash",
        "backslash",
        "żółć",
        "zolc",
        "'; DROP",
        "{schema}",
        "other",
        "line\nbreak",
    ];
    let event_types =
        ["placed", "Placed", "paid", "order.late", ".late", "late", "abc", "aXbXc", "acb", "pp", "x%", "xx", "\"$1"];
    let mut names = Vec::new();
    for aggregate_type in aggregate_types {
        names.extend(event_types.iter().map(|event_type| (aggregate_type, *event_type)));
    }
    let events = names.iter().map(|(aggregate_type, event_type)| new_event(aggregate_type, "1", event_type)).collect();
    let inserted = harness.insert(events).await;
    let expected = |index: Option<usize>| {
        let is_match = |(names, _): &(&(&str, &str), &EventId)| routes.index_of(names.0, names.1) == index;
        names.iter().zip(&inserted).filter(is_match).map(|(_, id)| *id).collect::<Vec<_>>()
    };
    for (index, (name, _)) in routes.iter().enumerate() {
        let (_, mut lane) = reader(harness, &routes, name).await;
        let expected = expected(Some(index));
        assert!(!expected.is_empty(), "{name} matches no event");
        assert_eq!(event_ids(&read_all(&mut *lane).await), expected, "{name}");
    }
    let store = harness.relay().await;
    let mut unrouted = store.open_unrouted_lane(&routes).await.expect("open_unrouted_lane failed");
    assert_eq!(event_ids(&read_all(&mut *unrouted).await), expected(None));
}

/// The matching route's next read returns a late commit and its successors. No other route returns them.
pub async fn late_commit_is_read_in_order_by_matching_route(harness: &dyn StoreHarness) {
    let routes = two_routes();
    let (_, mut carts) = reader(harness, &routes, "carts").await;
    let (_, mut orders) = reader(harness, &routes, "orders").await;
    let mut slow = harness.begin().await;
    let late_cart = slow.insert(new_event("cart", "a", "filled")).await;
    let late_order = slow.insert(new_event("order", "a", "order.placed")).await;
    let passed =
        harness.insert(vec![new_event("order", "b", "order.placed"), new_event("order", "b", "changed")]).await;
    assert!(read_all(&mut *carts).await.is_empty());
    assert_eq!(event_ids(&read_all(&mut *orders).await), passed[..1]);
    slow.commit().await;
    let successors = harness.insert(vec![new_event("order", "a", "x.placed"), new_event("cart", "a", "emptied")]).await;
    assert_eq!(event_ids(&read(&mut *carts, forward(100)).await.events), [late_cart, successors[1]]);
    assert_eq!(event_ids(&read(&mut *orders, forward(100)).await.events), [late_order, successors[0]]);
    for lane in [&mut carts, &mut orders] {
        for _ in 0..3 {
            assert!(read_all(&mut **lane).await.is_empty(), "an event was read twice");
        }
    }
}

/// A lane skips other routes' backlog in a few reads, and does not scan it again.
pub async fn backlog_of_other_routes_is_scanned_once(harness: &dyn StoreHarness) {
    // A filtered lane of the PostgreSQL store scans 100,000 rows in its first read.
    let backlog = workload(3_000, 110_000, 300_000);
    let routes = two_routes();
    let first = harness.insert(vec![new_event("cart", "a", "filled")]).await;
    harness.insert((0..backlog).map(|number| new_event("order", &number.to_string(), "order.placed")).collect()).await;
    let last = harness.insert(vec![new_event("cart", "a", "emptied"), new_event("order", "b", "changed")]).await;
    let end = harness.remaining().await.last().expect("the outbox is not empty").id;
    let (store, mut carts) = reader(harness, &routes, "carts").await;
    let (mut seen, mut reads, mut passed) = (Vec::new(), 0, 0);
    loop {
        let batch = read(&mut *carts, forward(100)).await;
        assert!(batch.covered_through >= passed, "the cursor moved backwards");
        passed = batch.covered_through;
        reads += 1;
        let complete = batch.complete;
        seen.extend(batch.events);
        if complete {
            break;
        }
    }
    assert_eq!(event_ids(&seen), [first[0], last[0]]);
    assert!(reads <= 5, "{reads} reads to cross {backlog} events");
    settle(&*store, &seen).await;
    // Without concurrent writers, two more reads advance the low watermark to the end of the table. The loop makes one
    // extra read.
    for _ in 0..3 {
        let batch = read(&mut *carts, forward(100)).await;
        assert!(batch.complete && batch.events.is_empty());
        passed = batch.covered_through;
    }
    assert!(passed >= end, "at {passed}, the table ends at {end}");
    // The skipped events remain available to their own route.
    let (_, mut orders) = reader(harness, &routes, "orders").await;
    let batch = read(&mut *orders, forward(1000)).await;
    assert_eq!((batch.events.len(), batch.complete), (1000, false));
}

/// If only some of an aggregate's events match a route, that route's read by ordering key returns only those events.
pub async fn read_by_key_applies_route_filter(harness: &dyn StoreHarness) {
    let routes = two_routes();
    let (_, mut orders) = reader(harness, &routes, "orders").await;
    let events =
        ["a.placed", "changed", "b.placed", "changed", "c.placed"].map(|kind| new_event("order", "a", kind)).to_vec();
    let inserted = harness.insert(events).await;
    let matching = [inserted[0], inserted[2], inserted[4]];
    let events = read_all(&mut *orders).await;
    assert_eq!(event_ids(&events), matching);
    let dropped = events.iter().map(|event| event.envelope.id).collect();
    assert!(read(&mut *orders, ReadRequest { dropped, ..forward(10) }).await.events.is_empty());
    let (key, through) = (events[0].key, events[2].envelope.id);
    let first = read_keys(&mut *orders, vec![key], 0, through, 2).await;
    assert_eq!((event_ids(&first.events), first.complete), (matching[..2].to_vec(), false));
    let second = read_keys(&mut *orders, vec![key], first.covered_through, through, 10).await;
    assert_eq!((event_ids(&second.events), second.complete), (matching[2..].to_vec(), true));
}

/// A sweep finds the events that its route's reads missed, and ignores other routes' events.
pub async fn sweep_applies_route_filter(harness: &dyn StoreHarness) {
    let routes = two_routes();
    let (_, mut carts) = reader(harness, &routes, "carts").await;
    let mut aborted = harness.begin().await;
    aborted.insert(new_event("cart", "a", "filled")).await;
    aborted.insert(new_event("order", "a", "x.placed")).await;
    harness.insert((0..20).map(|number| new_event(["cart", "order"][number % 2], "a", "x.placed")).collect()).await;
    aborted.rollback().await;
    let events = read_all(&mut *carts).await;
    assert_eq!(events.len(), 10);
    for _ in 0..3 {
        read_all(&mut *carts).await;
    }
    assert_eq!(sweep_all(&mut *carts).await, [], "a sweep must ignore other routes' events");
    let hidden = events[0].envelope.id - 2;
    if harness.insert_with_id(hidden, new_event("cart", "a", "filled")).await.is_none() {
        println!("NOT CLAIMED: sweep_applies_route_filter (ids can't be chosen)");
        return;
    }
    harness.insert_with_id(hidden + 1, new_event("order", "a", "x.placed")).await;
    assert_eq!(sweep_all(&mut *carts).await, [(hidden, events[0].key)]);
}

/// The unrouted lane finds unmatched events, including late commits, and detects their removal.
pub async fn unrouted_lane_returns_unmatched_events(harness: &dyn StoreHarness) {
    let routes = two_routes();
    let store = harness.relay().await;
    let mut lane = store.open_unrouted_lane(&routes).await.expect("open_unrouted_lane failed");
    let mut slow = harness.begin().await;
    let late = slow.insert(new_event("order", "a", "changed")).await;
    let inserted = harness.insert(vec![new_event("cart", "a", "filled"), new_event("stock", "a", "counted")]).await;
    assert_eq!(event_ids(&read_all(&mut *lane).await), inserted[1..]);
    slow.commit().await;
    let found: Vec<Claimed> = read_all(&mut *lane).await;
    assert_eq!(event_ids(&found), [late]);
    let (id, key) = (found[0].envelope.id, found[0].key);
    let again = || ReadRequest {
        scope: ReadScope::Keys { keys: vec![key], after: id - 1, through: id },
        dropped: vec![id],
        ..forward(1)
    };
    assert_eq!(event_ids(&read(&mut *lane, again()).await.events), [late]);
    harness.delete_event(id).await;
    assert!(read(&mut *lane, again()).await.events.is_empty());
}

/// Relays with the same routes share them, and each route is owned independently.
pub async fn routes_are_owned_independently(harness: &dyn StoreHarness) {
    let routes = two_routes();
    let (first, second) = (harness.relay().await, harness.relay().await);
    let carts = acquire(&*first, &routes, "carts").await;
    assert_eq!(try_acquire(&*second, &routes, "carts").await.owned(), None, "another relay owns every bucket");
    let orders = acquire(&*second, &routes, "orders").await;
    assert_eq!(try_acquire(&*first, &routes, "orders").await.owned(), None, "another relay owns every bucket");
    assert!(
        first.renew(&carts, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held()
            && second
                .renew(&orders, &Condition::default(), &RouteReport::default())
                .await
                .expect("renew failed")
                .is_held()
    );
    first.release(&carts).await.expect("release failed");
    assert!(
        second.renew(&orders, &Condition::default(), &RouteReport::default()).await.expect("renew failed").is_held(),
        "releasing one route must not affect another"
    );
    acquire(&*second, &routes, "carts").await;
}

/// While any route has an owner, a relay configured with different or reordered routes acquires nothing, not even a
/// free or new route. The response contains the owners' route configuration.
pub async fn changed_route_config_waits_for_all_releases(harness: &dyn StoreHarness) {
    let routes = two_routes();
    let (first, second) = (harness.relay().await, harness.relay().await);
    let (carts, orders) = (acquire(&*first, &routes, "carts").await, acquire(&*first, &routes, "orders").await);
    let reordered = Routes::new([("orders", filter(&["order"], &["*.placed"])), ("carts", filter(&["cart"], &[]))]);
    let narrower = Routes::new([("carts", filter(&["cart"], &["x"])), ("orders", filter(&["order"], &["*.placed"]))]);
    let others = [
        Routes::everything("all"),
        Routes::everything("carts"),
        reordered.expect("valid routes"),
        narrower.expect("valid routes"),
    ];
    let standby = |own: &Routes, in_force: &Routes| Acquisition::Standby {
        difference: own.difference(in_force),
        is_paused: false,
    };
    let refused = async |why: &str| {
        for other in &others {
            for (name, _) in other.iter() {
                assert_eq!(
                    try_acquire(&*second, other, name).await,
                    standby(other, &routes),
                    "{why}: {name} of {other:?}"
                );
            }
        }
    };
    refused("all are owned").await;
    first.release(&carts).await.expect("release failed");
    refused("one is owned").await;
    // A relay with the same route configuration as the current owner can still acquire the free route.
    let carts = acquire(&*second, &routes, "carts").await;
    first.release(&orders).await.expect("release failed");
    refused("the other one is owned").await;
    second.release(&carts).await.expect("release failed");
    acquire(&*second, &others[0], "all").await;
    let waits = standby(&routes, &others[0]);
    assert_eq!(try_acquire(&*first, &routes, "carts").await, waits, "the former routes must now wait");
}

/// A relay with different routes waits until all leases of crashed owners have expired.
pub async fn changed_route_config_waits_for_lease_expiry(harness: &dyn StoreHarness) {
    let routes = two_routes();
    let (first, second) = (harness.relay().await, harness.relay().await);
    acquire(&*first, &routes, "carts").await;
    acquire(&*first, &routes, "orders").await;
    harness.end_leases("carts").await;
    let all = Routes::everything("all");
    assert!(matches!(try_acquire(&*second, &all, "all").await, Acquisition::Standby { .. }));
    harness.end_leases("orders").await;
    acquire(&*second, &all, "all").await;
}
