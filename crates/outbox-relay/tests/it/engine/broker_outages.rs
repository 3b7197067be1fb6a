//! An unavailable, throttled or misconfigured destination uses no attempts, and delivery resumes automatically.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_core::{ErrorKind, NewEvent, Payload, PublishError};
use outbox_relay::DestinationState;
use outbox_testkit::memory::{Call, Fault, Hold, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, SECOND, assert_no_retries_or_dead_letters, assert_once_in_order, config, elapse, insert, run, settled,
};

// An outage causes no attempts or dead letters, and the probe rate is limited.
#[tokio::test(start_paused = true)]
async fn events_use_no_attempts_during_a_five_minute_broker_outage() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(MILLI));
    insert(&store, 0..100);
    let mut config = config();
    config.max_attempts = 5;
    let running = run(config, &store, &publisher);
    publisher.wait_for(100).await;
    publisher.set_down();
    let (begun, checks, reads) = (Instant::now(), publisher.checks(), store.calls(Call::Read));
    let mut events = Vec::new();
    while begun.elapsed() < Duration::from_secs(300) {
        events.extend(insert(&store, 0..10));
        elapse(SECOND).await;
    }
    let probes = publisher.checks() - checks;
    assert!((100..=250).contains(&probes), "{probes} probes in 300 s");
    let reads = store.calls(Call::Read) - reads;
    assert!(reads <= 155, "{reads} reads in 300 s, of events that could not be sent");
    let handed_over: usize = publisher.view(|view| events.iter().map(|event| view.times(event.event_id)).sum());
    assert!(handed_over <= 10, "{handed_over} publishes to a broker known to be unavailable");
    assert_no_retries_or_dead_letters(&store);
    assert!(running.health.status().not_ready().unwrap().contains("the destination is down"));
    publisher.set_up();
    let back = Instant::now();
    settled(&store).await;
    assert!(back.elapsed() < 5 * SECOND, "recovered after {:?}", back.elapsed());
    assert_once_in_order(&store, &publisher, 3_100);
    running.status(|status| status.not_ready().is_none()).await;
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn throttling_halves_the_window_and_acknowledgements_restore_it() {
    let store = MemoryStore::new();
    let (small, large) = (Hold::new(), Hold::new());
    let (half, whole) = (small.clone(), large.clone());
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, nth| match (event.id, nth) {
        (1..=8, 1) => Scripted::fail(ErrorKind::Throttled),
        (1..=8, _) => Scripted::hold(&half, Scripted::Confirm),
        (21.., _) => Scripted::hold(&whole, Scripted::Confirm),
        _ => Scripted::Confirm,
    }));
    insert(&store, 1..=8);
    let mut config = config();
    config.window = 8;
    let running = run(config, &store, &publisher);
    small.reached().await;
    elapse(SECOND).await;
    assert_eq!(publisher.view(|view| view.in_flight()), 4);
    small.release();
    settled(&store).await;
    insert(&store, 9..=20);
    settled(&store).await;
    insert(&store, 21..=40);
    large.reached().await;
    elapse(SECOND).await;
    assert_eq!(publisher.view(|view| view.in_flight()), 8);
    large.release();
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 40);
    running.stop().await;
}

fn invoice(aggregate: &str) -> NewEvent {
    NewEvent::new("invoice", aggregate, "invoice.sent", Payload::raw_json("{}"))
}

/// Asserts that the route is not in a busy loop. Polling 20 times per second takes 40 loop iterations per second, and
/// the limit of 60 leaves a margin.
fn assert_polls_only(turns: u64, seconds: u64) {
    assert!(turns < 60 * seconds, "{turns} loop iterations in {seconds} s");
}

#[tokio::test(start_paused = true)]
async fn missing_topic_does_not_pause_other_topics() {
    let store = MemoryStore::new();
    let recovered = Arc::new(AtomicBool::new(false));
    let is_recovered = Arc::clone(&recovered);
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, _| {
        if event.aggregate_type == "order" || is_recovered.load(Relaxed) {
            return Scripted::Confirm;
        }
        Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no exchange").with_topic("invoice"))
    }));
    for n in 0..50 {
        store.insert(&invoice(&(n % 5).to_string()));
    }
    insert(&store, 0..50);
    let running = run(config(), &store, &publisher);
    publisher.wait_for(50).await;
    running.status(|status| matches!(status.destination, DestinationState::TopicsPaused(1, _))).await;
    assert!(running.health.status().not_ready().unwrap().contains("topic `invoice`: no exchange"));
    let turns = running.health.turns();
    elapse(200 * SECOND).await;
    assert_polls_only(running.health.turns() - turns, 200);
    insert(&store, 0..50);
    publisher.wait_for(100).await;
    let calls = publisher.view(|view| view.publishes());
    assert!(calls < 400, "{calls} calls in 200 s");
    assert_no_retries_or_dead_letters(&store);
    assert_eq!(publisher.checks(), 1, "the destination itself is probed only at startup");
    recovered.store(true, Relaxed);
    let back = Instant::now();
    settled(&store).await;
    assert!(back.elapsed() < 5 * SECOND, "recovered after {:?}", back.elapsed());
    assert_once_in_order(&store, &publisher, 150);
    running.status(|status| status.not_ready().is_none()).await;
    running.stop().await;
}

/// An operator deletes the events of an obsolete topic.
#[tokio::test(start_paused = true)]
async fn paused_topic_resumes_when_its_events_are_deleted() {
    let store = MemoryStore::new();
    let publisher = MemoryPublisher::new().with_script(|event, _| match &*event.aggregate_type {
        "order" => Scripted::Confirm,
        _ => Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no exchange").with_topic("invoice")),
    });
    let events: Vec<_> = (0..500).map(|n| store.insert(&invoice(&(n % 300).to_string()))).collect();
    let running = run(config(), &store, &Arc::new(publisher));
    running.status(|status| matches!(status.destination, DestinationState::TopicsPaused(1, _))).await;
    events.iter().for_each(|event| assert!(store.delete_event(event.id)));
    let deleted = Instant::now();
    running.status(|status| status.not_ready().is_none()).await;
    assert!(deleted.elapsed() < 30 * SECOND, "{:?}", deleted.elapsed());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn probe_of_a_paused_topic_waits_while_the_window_is_full() {
    let store = MemoryStore::new();
    let recovered = Arc::new(AtomicBool::new(false));
    let is_recovered = Arc::clone(&recovered);
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |event, _| {
        if event.aggregate_type == "order" || is_recovered.load(Relaxed) {
            return Scripted::Confirm;
        }
        Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no exchange").with_topic("invoice"))
    }));
    store.insert(&invoice("1"));
    let mut config = config();
    config.window = 2;
    let running = run(config, &store, &publisher);
    running.status(|status| matches!(status.destination, DestinationState::TopicsPaused(1, _))).await;
    let settling = Hold::new();
    store.script(Call::Settle, Fault::HoldBefore(settling.clone()));
    insert(&store, 0..2);
    publisher.wait_for(2).await;
    recovered.store(true, Relaxed);
    elapse(10 * SECOND).await;
    assert_eq!(publisher.view(|view| view.delivered().len()), 2, "two unsettled events fill the window");
    settling.release();
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 3);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn misconfigured_destination_pauses_the_whole_route() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(config(), &store, &publisher);
    running.status(|status| status.not_ready().is_none()).await;
    publisher.refuse(PublishError::new(ErrorKind::Misconfigured, "access refused"));
    insert(&store, 0..10);
    running.status(|status| matches!(status.destination, DestinationState::Paused(_))).await;
    let turns = running.health.turns();
    elapse(300 * SECOND).await;
    assert_polls_only(running.health.turns() - turns, 300);
    assert_no_retries_or_dead_letters(&store);
    let calls = publisher.view(|view| view.publishes());
    assert_eq!(calls, 1, "after the first refusal only probes are made");
    publisher.set_up();
    let back = Instant::now();
    settled(&store).await;
    assert!(back.elapsed() < 5 * SECOND, "recovered after {:?}", back.elapsed());
    assert_once_in_order(&store, &publisher, 10);
    running.stop().await;
}

// If an error names a topic other than the event's, the engine must not retry in a tight loop.
#[tokio::test(start_paused = true)]
async fn error_that_names_a_topic_the_event_was_not_sent_to_pauses_the_whole_destination() {
    let store = MemoryStore::new();
    let recovered = Arc::new(AtomicBool::new(false));
    let is_recovered = Arc::clone(&recovered);
    let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, _| {
        if is_recovered.load(Relaxed) {
            return Scripted::Confirm;
        }
        Scripted::Fail(PublishError::new(ErrorKind::Misconfigured, "no exchange").with_topic("elsewhere"))
    }));
    insert(&store, 0..10);
    let running = run(config(), &store, &publisher);
    elapse(60 * SECOND).await;
    let calls = publisher.view(|view| view.publishes());
    assert!(calls < 100, "{calls} calls in a minute");
    recovered.store(true, Relaxed);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 10);
    running.stop().await;
}
