//! Checks of when and in what order scheduled events are promoted, that is, moved into the outbox.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use outbox_core::{Store, rfc3339_micros};
use tokio::task::JoinSet;

use super::{ROUTE, StoreHarness, event, event_ids, read_all, reader};
use crate::tier::workload;

/// Calls `promote` once and returns the number of scheduled events that it moved into the outbox.
async fn promote(store: &dyn Store) -> u64 {
    store.promote(ROUTE).await.expect("promote failed").events
}

/// Events are promoted only when due, in due-time order regardless of insertion order.
pub async fn only_due_events_are_promoted_in_due_order(harness: &dyn StoreHarness) {
    let (store, _, mut lane) = reader(harness).await;
    let now = SystemTime::now();
    let ago = |seconds| now - Duration::from_secs(seconds);
    let later = now + Duration::from_secs(3600);
    let events = [(1, ago(20)), (2, ago(30)), (3, later), (4, ago(20))];
    let ids = harness.schedule(events.map(|(number, due)| (event("a", number), due)).into()).await;
    assert!(read_all(&mut *lane).await.is_empty(), "events must be invisible until promoted");
    while promote(&*store).await > 0 {}
    let promoted = read_all(&mut *lane).await;
    assert_eq!(event_ids(&promoted), [ids[1], ids[0], ids[3]]);
    let created: Vec<_> = promoted.iter().map(|event| rfc3339_micros(event.envelope.created_at)).collect();
    assert_eq!(created, [ago(30), ago(20), ago(20)].map(rfc3339_micros), "`created_at` must be the due time");
}

/// When several relays move due scheduled events into the outbox concurrently, each event is moved once and every
/// aggregate stays in order.
pub async fn concurrent_relays_promote_each_event_once_in_order(harness: &dyn StoreHarness) {
    const RELAYS: usize = 4;
    let count: usize = workload(300, 1_500, 1_500);
    let (_, _, mut lane) = reader(harness).await;
    let now = SystemTime::now();
    // Multiplying by a prime gives each event a distinct due time, in shuffled order.
    let due = |number: usize| now - Duration::from_millis((number * 7_919 % count) as u64 + 1);
    let events = (0..count).map(|number| (event(&(number % 5).to_string(), number), due(number)));
    harness.schedule(events.collect()).await;
    let mut promoting = JoinSet::new();
    for _ in 0..RELAYS {
        let relay = harness.relay().await;
        promoting.spawn(async move {
            // An empty result can also mean that another relay is promoting, so stop only after 20 in a row.
            let (mut promoted, mut empty_calls) = (0, 0);
            while empty_calls < 20 {
                let moved = promote(&*relay).await;
                empty_calls = if moved == 0 { empty_calls + 1 } else { 0 };
                promoted += moved;
                tokio::task::yield_now().await;
            }
            promoted
        });
    }
    assert_eq!(promoting.join_all().await.into_iter().sum::<u64>(), count as u64);
    let promoted = read_all(&mut *lane).await;
    assert_eq!(promoted.len(), count);
    let mut last = BTreeMap::new();
    for event in promoted {
        let (aggregate, created) = (event.envelope.aggregate_id, event.envelope.created_at);
        let before = last.insert(aggregate.clone(), created);
        assert!(before.is_none_or(|before| before < created), "{aggregate}: {before:?}, then {created:?}");
    }
}
