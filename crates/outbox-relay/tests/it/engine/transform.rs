//! A route whose publisher is behind a transform.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use outbox_core::{Capabilities, Envelope, ErrorKind, Payload, Publisher as _};
use outbox_relay::Transform;
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};

use crate::engine::fixture::{SECOND, assert_once_in_order, config, elapse, event, insert, run, settled};

#[tokio::test(start_paused = true)]
async fn failure_in_mid_batch_holds_only_its_successors_and_batches_stay_ordered() {
    let keeps_order = MemoryPublisher::new().with_capabilities(Capabilities::CAUTIOUS.keeping_order_in_batch());
    for inner in [MemoryPublisher::new().with_ordered_batches(100), keeps_order].map(Arc::new) {
        let (store, fails) = (MemoryStore::new(), Arc::new(AtomicBool::new(true)));
        let (bad, is_failing) = (insert(&store, ["a", "b"].repeat(100))[100].id, Arc::clone(&fails));
        let transform = Transform::new(Arc::clone(&inner) as _, move |event, _, _| {
            if event.id == bad && is_failing.load(Relaxed) { Err("no key".into()) } else { Ok(()) }
        });
        let running = run(config(), &store, &Arc::new(transform));
        elapse(2 * SECOND).await;
        assert_eq!((inner.delivered().len(), store.view(|view| view.retries().len())), (150, 1));
        fails.store(false, Relaxed);
        settled(&store).await;
        assert_once_in_order(&store, &inner, 200);
        let calls = inner.view(|view| view.publishes());
        assert!(calls < 20, "{calls} calls");
        running.stop().await;
    }
}

#[tokio::test]
async fn topic_and_size_limit_apply_to_the_result() {
    let bodies = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&bodies);
    let inner = MemoryPublisher::new()
        .with_capabilities(Capabilities::CAUTIOUS.with_max_event_bytes(1_000))
        .with_topic(|event| event.headers["region"].clone())
        .with_script(move |event, _| {
            seen.lock().unwrap().push(event.payload.data().clone());
            Scripted::Confirm
        });
    let transform = Transform::new(Arc::new(inner), |event, payload, headers| {
        headers.insert("region".into(), "eu".into());
        *payload = Payload::raw_json("1".repeat(event.aggregate_id.parse()?));
        Ok(())
    });
    let events = [2, 2_000].map(|size| Envelope::new(size, uuid::Uuid::now_v7().into(), event(size)));
    assert_eq!(transform.topic(&events[0]), "eu");
    let outcomes = transform.publish(&events).await.into_outcomes(2);
    assert!(outcomes[0].is_ok() && outcomes[1].as_ref().is_err_and(|error| error.kind() == ErrorKind::Rejected));
    assert_eq!(bodies.lock().unwrap()[0], "11");
    assert_eq!(transform.capabilities().max_event_bytes, Some(1_000));
    assert_eq!(transform.shrinking().capabilities().max_event_bytes, None);
}
