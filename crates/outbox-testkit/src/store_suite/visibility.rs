//! Checks of event visibility after commits, rollbacks and late commits.

use outbox_core::Lane;

use super::{StoreHarness, event, event_ids, forward, read, read_all, reader, settle};

/// An uncommitted event is invisible, and concurrent reads do not cause it to be missed.
pub async fn uncommitted_event_is_invisible(harness: &dyn StoreHarness) {
    let (_, _, mut lane) = reader(harness).await;
    let mut transaction = harness.begin().await;
    let id = transaction.insert(event("a", 1)).await;
    assert!(read_all(&mut *lane).await.is_empty());
    assert!(read_all(&mut *lane).await.is_empty());
    transaction.commit().await;
    assert_eq!(event_ids(&read_all(&mut *lane).await), [id]);
}

/// An event is never returned if its transaction rolls back.
pub async fn rolled_back_event_is_never_read(harness: &dyn StoreHarness) {
    let (_, _, mut lane) = reader(harness).await;
    let mut transaction = harness.begin().await;
    transaction.insert(event("a", 1)).await;
    let after = harness.insert(vec![event("a", 2)]).await;
    assert_eq!(event_ids(&read_all(&mut *lane).await), after);
    transaction.rollback().await;
    for _ in 0..3 {
        assert!(read_all(&mut *lane).await.is_empty());
    }
    assert_eq!(harness.remaining().await.len(), 1);
}

/// If reads pass an uncommitted ID, the next read after the commit returns that event and its successor in order.
pub async fn late_commit_is_read_before_its_successor(harness: &dyn StoreHarness) {
    let (_, _, mut lane) = reader(harness).await;
    let mut slow = harness.begin().await;
    let late = slow.insert(event("a", 1)).await;
    let passed = harness.insert(vec![event("b", 1)]).await;
    let first = read(&mut *lane, forward(100)).await;
    assert_eq!((event_ids(&first.events), first.late), (passed, 0));
    slow.commit().await;
    let successor = harness.insert(vec![event("a", 2)]).await[0];

    let next = read(&mut *lane, forward(100)).await;
    assert_eq!(event_ids(&next.events), [late, successor]);
    assert_eq!(next.late, 1);
    for _ in 0..3 {
        assert!(read_all(&mut *lane).await.is_empty());
    }
}

/// A transaction stays open while many other events are read and settled. The first read after its commit returns it.
pub async fn long_transaction_is_read_after_commit(harness: &dyn StoreHarness) {
    const ROUNDS: usize = 20;
    let (store, _, mut lane) = reader(harness).await;
    let mut slow = harness.begin().await;
    let late = slow.insert(event("slow", 1)).await;
    let mut forget = Vec::new();
    for round in 0..ROUNDS {
        let inserted = harness.insert(vec![event("a", round), event("b", round)]).await;
        let mut request = forward(100);
        request.forget = std::mem::take(&mut forget);
        let batch = read(&mut *lane, request).await;
        assert_eq!((event_ids(&batch.events), batch.late), (inserted, 0), "round {round}");
        settle(&*store, &batch.events).await;
        forget = batch.events.iter().map(|event| event.envelope.id).collect();
    }
    slow.commit().await;
    let batch = read(&mut *lane, forward(100)).await;
    assert_eq!((event_ids(&batch.events), batch.late), (vec![late], 1));
    assert_no_more_events(&mut *lane).await;
}

/// A long transaction's events, interleaved with others, are each read once and in order.
pub async fn all_events_of_late_commit_are_read_in_order(harness: &dyn StoreHarness) {
    let (_, _, mut lane) = reader(harness).await;
    let mut slow = harness.begin().await;
    let first = slow.insert(event("a", 1)).await;
    let passed = harness.insert(vec![event("b", 1)]).await;
    assert_eq!(event_ids(&read_all(&mut *lane).await), passed);
    let second = slow.insert(event("a", 2)).await;
    let passed = harness.insert(vec![event("b", 2)]).await;
    assert_eq!(event_ids(&read_all(&mut *lane).await), passed);
    let third = slow.insert(event("a", 3)).await;
    slow.commit().await;

    // Each read stops after one row, before it has found all the late commits. The low watermark must not advance past
    // the events not yet returned.
    let mut seen = Vec::new();
    for _ in 0..8 {
        seen.extend(event_ids(&read(&mut *lane, forward(1)).await.events));
    }
    assert_eq!(seen, [first, second, third]);
    assert_no_more_events(&mut *lane).await;
}

async fn assert_no_more_events(lane: &mut dyn Lane) {
    for _ in 0..3 {
        assert!(read_all(lane).await.is_empty(), "an event was read twice");
    }
}
