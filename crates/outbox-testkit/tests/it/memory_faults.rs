//! Tests of fault injection in the memory store.

use std::time::Duration;

use outbox_core::{
    Condition, Confirmed, Lane, NewEvent, Ownership, Payload, ReadRequest, ReadScope, RouteReport, Selection, Store,
    StoreErrorKind, Unwanted,
};
use outbox_testkit::memory::{Call, Fault, Hold, Inserted, MemoryStore};

fn insert(store: &MemoryStore, aggregate: &str) -> Inserted {
    store.insert(&NewEvent::new("order", aggregate, "x", Payload::raw_json("{}")))
}

fn forward() -> ReadRequest {
    ReadRequest {
        scope: ReadScope::Forward,
        max_events: 100,
        max_bytes: usize::MAX,
        forget: Vec::new(),
        dropped: Vec::new(),
        unwanted: Unwanted::default(),
    }
}

async fn acquire(store: &MemoryStore) -> (Ownership, Box<dyn Lane>) {
    let ownership = store
        .acquire(&Selection::everything("r"), Duration::from_secs(60), &RouteReport::default())
        .await
        .unwrap()
        .owned()
        .unwrap();
    let lane = store.open_lane(&ownership).await.unwrap();
    (ownership, lane)
}

#[tokio::test]
async fn refused_call_has_no_effect_but_call_with_lost_response_takes_effect() {
    let store = MemoryStore::new();
    let events = [insert(&store, "a"), insert(&store, "b")];
    let confirmed =
        events.map(|event| Confirmed { id: event.id, event_id: event.event_id, retried: false, locked: false });
    store.script(Call::Settle, Fault::Refuse(StoreErrorKind::Unavailable));
    store.script(Call::Settle, Fault::FailAfterWork(StoreErrorKind::Failed));
    assert_eq!(store.settle("r", &confirmed[..1]).await.unwrap_err().kind(), StoreErrorKind::Unavailable);
    assert_eq!(store.view(|view| view.pending()), 2);
    assert_eq!(store.settle("r", &confirmed[..1]).await.unwrap_err().kind(), StoreErrorKind::Failed);
    assert_eq!(store.view(|view| view.ids()), [events[1].id]);
    store.settle("r", &confirmed).await.unwrap();
    assert_eq!(store.view(|view| (view.pending(), view.settled(), view.calls(Call::Settle))), (0, 2, 3));
}

#[tokio::test]
async fn events_of_a_failed_or_cancelled_read_are_returned_by_the_next_read() {
    let store = MemoryStore::new();
    let first = insert(&store, "a");
    let (_, mut lane) = acquire(&store).await;
    store.script(Call::Read, Fault::FailAfterWork(StoreErrorKind::Unavailable));
    lane.read(forward()).await.unwrap_err();
    assert_eq!(lane.read(forward()).await.unwrap().events[0].envelope.id, first.id);

    // If a read is cancelled after taking its snapshot, the next read returns the same events.
    let second = insert(&store, "a");
    let hold = Hold::new();
    store.script(Call::Read, Fault::HoldAfter(hold.clone()));
    tokio::select! {
        _ = lane.read(forward()) => panic!("the read was held"),
        () = hold.reached() => {}
    }
    assert_eq!(lane.read(forward()).await.unwrap().events[0].envelope.id, second.id);
}

#[tokio::test]
async fn simulated_database_outage_affects_only_one_relay() {
    let store = MemoryStore::new();
    let other = store.another_relay();
    store.set_down(StoreErrorKind::Unavailable);
    store.acquire(&Selection::everything("r"), Duration::from_secs(60), &RouteReport::default()).await.unwrap_err();
    let (ownership, _) = acquire(&other).await;
    assert_eq!(ownership.owner, other.owner_id());
    assert_eq!(store.view(|view| view.owner("r")), Some(other.owner_id()));
    store.set_up();
    assert!(
        store
            .acquire(&Selection::everything("r"), Duration::from_secs(60), &RouteReport::default())
            .await
            .unwrap()
            .owned()
            .is_none()
    );
    store.skip_time(Duration::from_secs(61));
    assert!(
        store
            .acquire(&Selection::everything("r"), Duration::from_secs(60), &RouteReport::default())
            .await
            .unwrap()
            .owned()
            .is_some()
    );
}

#[tokio::test]
async fn lane_fails_after_an_id_reset_until_it_is_reopened() {
    let store = MemoryStore::new();
    insert(&store, "a");
    let (ownership, mut lane) = acquire(&store).await;
    lane.read(forward()).await.unwrap();
    store.truncate();
    let again = insert(&store, "a");
    assert_eq!(again.id, 1, "ids were reset");
    for _ in 0..2 {
        assert_eq!(lane.read(forward()).await.unwrap_err().kind(), StoreErrorKind::Restarted);
        assert_eq!(lane.sweep(0).await.unwrap_err().kind(), StoreErrorKind::Restarted);
    }
    let mut lane = store.open_lane(&ownership).await.unwrap();
    assert_eq!(lane.read(forward()).await.unwrap().events[0].envelope.event_id, again.event_id);
}

#[tokio::test]
async fn read_reports_defect_of_invalid_row() {
    let store = MemoryStore::new();
    store.insert_defective(&NewEvent::new("order", "a", "x", Payload::raw_json("{}")), "headers are no object");
    let (_, mut lane) = acquire(&store).await;
    let batch = lane.read(forward()).await.unwrap();
    assert_eq!(batch.events[0].defect.as_deref(), Some("headers are no object"));
}

#[tokio::test]
async fn wait_until_returns_once_predicate_holds() {
    let store = MemoryStore::new();
    let waiting = store.clone();
    let seen = tokio::spawn(async move { waiting.wait_until(|view| view.pending() == 2).await });
    insert(&store, "a");
    assert!(!seen.is_finished());
    insert(&store, "b");
    seen.await.unwrap();
    store.script(Call::Renew, Fault::Delay(Duration::from_millis(1)));
    let (ownership, _) = acquire(&store).await;
    assert!(store.renew(&ownership, &Condition::default(), &RouteReport::default()).await.unwrap().is_held());
    store.wait_until(|view| view.calls(Call::Renew) == 1).await;
}
