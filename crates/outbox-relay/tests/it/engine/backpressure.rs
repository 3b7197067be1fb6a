//! Backpressure on one topic of a route.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use outbox_core::{ErrorKind, NewEvent, Payload, PublishError};
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};

use crate::engine::fixture::{
    SECOND, assert_no_retries_or_dead_letters, assert_once_in_order, config, elapse, insert, run, settled,
};

#[tokio::test(start_paused = true)]
async fn relay_backs_off_from_a_full_topic_without_delaying_other_topics() {
    let (store, refusals) = (MemoryStore::new(), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&refusals);
    let publisher = MemoryPublisher::new().with_topic(|event| event.aggregate_type.clone());
    let publisher = Arc::new(publisher.with_script(move |event, _| {
        if event.aggregate_type != "full" {
            return Scripted::Confirm;
        }
        counted.fetch_add(1, Relaxed);
        Scripted::Fail(PublishError::new(ErrorKind::Throttled, "the queue is full").with_topic("full"))
    }));
    for aggregate in 0..100 {
        store.insert(&NewEvent::new("full", aggregate.to_string(), "changed", Payload::raw_json("{}")));
    }
    let running = run(config(), &store, &publisher);
    elapse(60 * SECOND).await;
    assert!(refusals.load(Relaxed) < 200, "one send per event, then about one probe per second");
    insert(&store, 0..500);
    elapse(SECOND).await;
    assert_eq!(publisher.delivered().len(), 500);
    assert_no_retries_or_dead_letters(&store);
    publisher.set_script(|_, _| Scripted::Confirm);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 600);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn paused_topic_is_probed_with_a_new_event_before_previously_refused_ones() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_topic(|_| "url".to_owned()).with_script(|event, _| {
        match &*event.aggregate_id {
            "healthy" => Scripted::Confirm,
            _ => Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "404").with_topic("url")),
        }
    }));
    insert(&store, 0..100);
    let running = run(config(), &store, &publisher);
    elapse(10 * SECOND).await;
    insert(&store, ["healthy"]);
    elapse(3 * SECOND).await;
    assert_eq!(publisher.delivered().len(), 1);
    running.stop().await;
}
