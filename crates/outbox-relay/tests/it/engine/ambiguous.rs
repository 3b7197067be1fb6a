//! Failures that may be the fault of an event, a topic or the destination, with one request per event as for webhooks.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{CallMode, Capabilities, Envelope, ErrorKind, NewEvent, Payload, PublishError, RequestLimits};
use outbox_relay::DestinationState;
use outbox_testkit::memory::{Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, SECOND, assert_no_attempts_used, config, dead_lettering, elapse, insert, run, settled,
};

const LATENCY: Duration = Duration::from_millis(10);
const REQUESTS: usize = 32;

/// A webhook-like publisher whose topic is the aggregate type.
fn endpoint(script: impl Fn(&Envelope) -> Scripted + Send + Sync + 'static) -> Arc<MemoryPublisher> {
    let capabilities =
        Capabilities::CAUTIOUS.with_calls(CallMode::Requests(RequestLimits::new(REQUESTS).with_per_topic(24)));
    let publisher = MemoryPublisher::new().with_capabilities(capabilities).with_latency(LATENCY);
    Arc::new(publisher.with_script(move |event, _| script(event)))
}

fn ambiguous(kind: ErrorKind) -> Scripted {
    Scripted::Fail(PublishError::new(kind, "500").ambiguous())
}

fn insert_for(store: &MemoryStore, tenant: &str, aggregates: impl IntoIterator<Item = usize>) {
    for aggregate in aggregates {
        store.insert(&NewEvent::new(tenant, aggregate.to_string(), "placed", Payload::raw_json("{}")));
    }
}

#[tokio::test(start_paused = true)]
async fn failing_aggregates_do_not_slow_healthy_ones() {
    for kind in [ErrorKind::Failed, ErrorKind::Misconfigured, ErrorKind::Unconfirmed] {
        let store = MemoryStore::new();
        let publisher =
            endpoint(
                move |event| if event.aggregate_id.starts_with("bad") { ambiguous(kind) } else { Scripted::Confirm },
            );
        insert(&store, (0..50).map(|n| format!("bad{n}")));
        insert(&store, (0..200).map(|n| n % 10));
        insert(&store, (50..150).map(|n| format!("bad{n}")));
        let (running, started) = (run(dead_lettering().with_max_attempts(3), &store, &publisher), Instant::now());
        publisher.wait_for(200).await;
        // Requests without a response do not raise the concurrency limit, so the first 50 events go two at a time,
        // which takes 25 round trips.
        let slow_start = if kind == ErrorKind::Unconfirmed { 25 * LATENCY } else { Duration::ZERO };
        assert!(started.elapsed() < slow_start + 2 * 20 * LATENCY, "{kind}: {:?}", started.elapsed());
        // An occasional success shows that the topic works, so the failing events use up their attempts.
        while store.view(|view| view.dead_letters().len()) < 150 {
            elapse(10 * SECOND).await;
            let (delivered, inserted) = (publisher.delivered_ids().len(), Instant::now());
            insert(&store, ["healthy"]);
            publisher.wait_for(delivered + 1).await;
            assert!(inserted.elapsed() < 200 * MILLI, "{kind}: {:?}", inserted.elapsed());
            assert!(started.elapsed() < 120 * SECOND, "{kind}");
        }
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn lone_event_that_fails_ambiguously_uses_attempts_only_after_the_blame_after_period() {
    let (store, publisher) = (MemoryStore::new(), endpoint(|_| ambiguous(ErrorKind::Failed)));
    insert(&store, ["a"]);
    let running = run(
        dead_lettering().with_poll_interval(SECOND).with_blame_after(600 * SECOND).with_max_attempts(3),
        &store,
        &publisher,
    );
    elapse(2 * SECOND).await;
    for _ in 0..85 {
        elapse(7 * SECOND).await;
        assert!(matches!(running.health.status().destination, DestinationState::TopicsPaused(1, _)));
        assert_no_attempts_used(&store);
    }
    settled(&store).await;
    store.view(|view| assert_eq!((view.dead_letters()[0].attempts, &*view.dead_letters()[0].kind), (3, "failed")));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_the_failing_topic_is_paused_and_its_events_use_no_attempts() {
    let store = MemoryStore::new();
    let publisher =
        endpoint(|event| if event.aggregate_type == "bad" { ambiguous(ErrorKind::Failed) } else { Scripted::Confirm });
    insert_for(&store, "bad", 0..150);
    let running = run(config(), &store, &publisher);
    for n in 1..=30 {
        insert_for(&store, "good", [n]);
        elapse(2 * SECOND).await;
        assert_eq!(publisher.delivered_ids().len(), n);
    }
    assert!(matches!(running.health.status().destination, DestinationState::TopicsPaused(1, _)));
    assert_no_attempts_used(&store);
    publisher.set_script(|_, _| Scripted::Confirm);
    settled(&store).await;
    running.status(|status| status.destination == DestinationState::Up).await;
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn relay_sends_few_requests_during_an_outage_and_events_use_no_attempts() {
    for (topics, is_destination_paused) in [(1, false), (3_000, true)] {
        let (store, publisher) = (MemoryStore::new(), endpoint(|_| ambiguous(ErrorKind::Failed)));
        (0..3_000).for_each(|n| insert_for(&store, &(n % topics).to_string(), [n]));
        let running = run(config(), &store, &publisher);
        elapse(20 * SECOND).await;
        let requests = publisher.view(|view| view.publishes());
        assert!(requests < 2_000, "{requests} requests to {topics} topics");
        let state = running.health.status().destination;
        assert_eq!(matches!(state, DestinationState::Paused(_)), is_destination_paused, "{state:?}");
        assert!(running.health.status().destination != DestinationState::Up);
        publisher.set_script(|_, _| Scripted::Confirm);
        settled(&store).await;
        assert_no_attempts_used(&store);
        running.stop().await;
    }
}

/// The hanging topic's backlog is first in the table and exceeds one read.
#[tokio::test(start_paused = true)]
async fn hanging_topic_holds_few_concurrent_requests_and_does_not_delay_other_topics() {
    let (store, hold) = (MemoryStore::new(), Hold::new());
    let hangs = hold.clone();
    let publisher = endpoint(move |event| match &*event.aggregate_type {
        "hangs" => Scripted::hold(&hangs, Scripted::Confirm),
        _ => Scripted::Confirm,
    });
    insert_for(&store, "hangs", 0..500);
    insert_for(&store, "good", 0..480);
    let (running, started) =
        (run(config().with_batch_size(50).with_queue_events(200), &store, &publisher), Instant::now());
    publisher.wait_for(480).await;
    assert!(started.elapsed() < 2 * SECOND, "{:?}", started.elapsed());
    elapse(SECOND).await;
    assert_eq!(publisher.view(|view| (view.in_flight(), view.most_in_flight())), (2, 2 + 24));
    hold.release();
    settled(&store).await;
    assert!(started.elapsed() < 5 * SECOND, "{:?}", started.elapsed());
    assert_eq!(publisher.view(|view| view.copies()), 0);
    running.stop().await;
}
