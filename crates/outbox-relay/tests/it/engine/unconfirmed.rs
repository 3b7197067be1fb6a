//! Lost acknowledgements: events are resent with the same ID, and an event that breaks the connection is isolated.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, NewEvent, Payload, PublishError, PublishReport, Publisher};
use outbox_fixtures::tier::workload;
use outbox_testkit::memory::{Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, SECOND, assert_no_retries_or_dead_letters, config, dead_lettering, elapse, insert, run, settled,
};

#[tokio::test(start_paused = true)]
async fn event_whose_acknowledgement_is_lost_is_resent_with_the_same_id_and_uses_no_attempt() {
    for scripted in [Scripted::deliver_and_fail(ErrorKind::Unconfirmed), Scripted::DeliverAndForget] {
        let store = MemoryStore::new();
        let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, nth| match nth {
            1 => scripted.clone(),
            _ => Scripted::Confirm,
        }));
        let events = insert(&store, (0..40).map(|n| n % 20));
        let running = run(config(), &store, &publisher);
        settled(&store).await;
        publisher.view(|view| {
            assert_eq!(view.inversions(), []);
            assert_eq!((view.delivered().len(), view.copies()), (80, 40));
            assert!(events.iter().all(|event| view.times(event.event_id) == 2));
        });
        assert_no_retries_or_dead_letters(&store);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn timed_out_publish_counts_as_unconfirmed() {
    let store = MemoryStore::new();
    let hold = Hold::new();
    let never = hold.clone();
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, nth| match (event.id, nth) {
        (1, 1) => Scripted::hold(&never, Scripted::Confirm),
        _ => Scripted::Confirm,
    }));
    let events = insert(&store, ["a", "a"]);
    let mut config = config();
    config.publish_timeout = 5 * SECOND;
    let running = run(config, &store, &publisher);
    let begun = Instant::now();
    settled(&store).await;
    assert!((5 * SECOND..7 * SECOND).contains(&begun.elapsed()), "took {:?}", begun.elapsed());
    assert_eq!(publisher.delivered_ids(), [1, 2]);
    assert_eq!(publisher.view(|view| view.times(events[0].event_id)), 2);
    assert_no_retries_or_dead_letters(&store);
    running.stop().await;
}

/// Publishes healthy events until the outbox is empty. A lost acknowledgement uses an attempt only if others succeed.
async fn settle_beside_other_events(store: &MemoryStore) {
    for _ in 0..100 {
        store.insert(&NewEvent::new("other", "1", "placed", Payload::raw_json("{}")));
        elapse(SECOND).await;
        if store.view(|view| view.pending()) == 0 {
            return;
        }
    }
    panic!("events are still pending");
}

#[tokio::test(start_paused = true)]
async fn unconfirmed_events_use_no_attempts_while_the_broker_accepts_no_other_event() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, _| Scripted::fail(ErrorKind::Unconfirmed)));
    insert(&store, ["a", "b"]);
    let running = run(config(), &store, &publisher);
    elapse(workload(70, 300, 300) * SECOND).await;
    assert_no_retries_or_dead_letters(&store);
    assert!(running.health.status().not_ready().is_some());
    running.stop().await;
}

/// A broker that drops the connection on one aggregate's events. Earlier events of the call are delivered, but none is
/// acknowledged.
#[derive(Debug)]
struct Disconnecting {
    inner: MemoryPublisher,
    poison: &'static str,
}

#[async_trait]
impl Publisher for Disconnecting {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.inner.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let Some(cut) = events.iter().position(|event| event.aggregate_id == self.poison) else {
            return self.inner.publish(events).await;
        };
        let _ = self.inner.publish(&events[..cut]).await; // the acknowledgements are lost
        let lost = PublishError::new(ErrorKind::Unconfirmed, "the connection was cut");
        PublishReport::all_failed(events.len(), &lost)
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.inner.check().await
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn event_that_breaks_the_connection_is_isolated_and_dead_lettered() {
    let store = MemoryStore::new();
    let publisher = Arc::new(Disconnecting { inner: MemoryPublisher::new().with_latency(MILLI), poison: "7" });
    insert(&store, (0..30).map(|n| n % 10));
    let mut config = dead_lettering();
    (config.max_attempts, config.retry_initial, config.retry_max) = (3, 200 * MILLI, 400 * MILLI);
    let running = run(config, &store, &publisher);
    let begun = Instant::now();
    store.wait_until(|view| view.pending() == 3).await;
    assert!(begun.elapsed() < 5 * SECOND, "other events waited {:?}", begun.elapsed());
    let copies = publisher.inner.view(|view| view.copies());
    assert!(copies <= 30, "{copies} duplicates of other events");
    settle_beside_other_events(&store).await;
    store.view(|view| {
        let dead: Vec<_> = view.dead_letters().iter().map(|dead| (dead.attempts, dead.kind.as_str())).collect();
        assert_eq!(dead, [(3, "unconfirmed"); 3]);
        assert!(view.dead_letters().iter().all(|dead| dead.envelope.aggregate_id == "7"));
    });
    assert_eq!(publisher.inner.view(|view| view.copies()), copies);
    assert_eq!(publisher.inner.view(|view| view.inversions()), []);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn isolated_event_uses_no_attempts_during_a_broker_outage() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, _| Scripted::fail(ErrorKind::Unconfirmed)));
    insert(&store, ["a"]);
    let running = run(config(), &store, &publisher);
    publisher.wait_until(|view| view.publishes() == 2).await;
    publisher.set_down();
    elapse(120 * SECOND).await;
    assert_no_retries_or_dead_letters(&store);
    publisher.set_script(|_, _| Scripted::Confirm);
    publisher.set_up();
    settled(&store).await;
    assert_no_retries_or_dead_letters(&store);
    running.stop().await;
}

/// The topic's error occurs only once, but the topic stays paused because no other event is published to it.
#[tokio::test(start_paused = true)]
async fn event_that_breaks_the_connection_is_dead_lettered_even_while_its_topic_is_paused() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, time| match (&*event.aggregate_id, time) {
        ("7", 1) => Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no queue").with_topic("order")),
        ("7", _) => Scripted::fail(ErrorKind::Unconfirmed),
        _ => Scripted::Confirm,
    }));
    insert(&store, ["7"]);
    let mut config = dead_lettering();
    (config.max_attempts, config.retry_initial, config.retry_max) = (3, 200 * MILLI, 400 * MILLI);
    let running = run(config, &store, &publisher);
    let begun = Instant::now();
    elapse(10 * SECOND).await;
    settle_beside_other_events(&store).await;
    assert!(begun.elapsed() < 120 * SECOND, "{:?}", begun.elapsed());
    store.view(|view| {
        assert_eq!((view.dead_letters()[0].attempts, view.dead_letters()[0].kind.as_str()), (3, "unconfirmed"))
    });
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn two_thousand_unconfirmed_events_drain_quickly_alongside_new_ones() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(MILLI));
    let is_down = Arc::new(AtomicBool::new(true));
    let lost = Arc::clone(&is_down);
    publisher.set_script(
        move |_, _| {
            if lost.load(Relaxed) { Scripted::fail(ErrorKind::Unconfirmed) } else { Scripted::Confirm }
        },
    );
    let events = insert(&store, 0..2_000);
    let running = run(config(), &store, &publisher);
    publisher.wait_until(|view| events.iter().all(|event| view.times(event.event_id) >= 2)).await;
    is_down.store(false, Relaxed);
    let back = Instant::now();
    let mut new = 0;
    while store.view(|view| view.pending() > 0) {
        insert(&store, 10_000 + new..10_020 + new);
        new += 20;
        elapse(100 * MILLI).await;
        assert!(back.elapsed() < 30 * SECOND, "{} are left", store.view(|view| view.pending()));
        if new >= 400 {
            break;
        }
    }
    settled(&store).await;
    assert!(back.elapsed() < 20 * SECOND, "took {:?}", back.elapsed());
    let arrived = usize::try_from(2_000 + new).unwrap();
    publisher.view(|view| assert_eq!((view.delivered().len(), view.copies()), (arrived, 0)));
    // At most one attempt is used: by an event that was sent alone and lost its acknowledgement just before the broker
    // recovered.
    assert!(running.health.counters().failed <= 1);
    running.stop().await;
}
