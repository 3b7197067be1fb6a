//! Partial and intermittent failures are reported as few outages, and readiness does not flap.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use outbox_core::{ErrorKind, PublishError, StoreErrorKind};
use outbox_relay::RouteHealth;
use outbox_testkit::memory::{Call, Fault, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, SECOND, assert_no_retries_or_dead_letters, assert_once_in_order, config, dead_lettering, elapse, insert,
    run, settled,
};

/// Records the route's not-ready reason at every later status change.
fn record(health: &RouteHealth) -> Arc<Mutex<Vec<Option<String>>>> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (mut health, into) = (health.clone(), Arc::clone(&seen));
    tokio::spawn(async move {
        while let Some(status) = health.changed().await {
            let reason = status.not_ready();
            into.lock().expect("the mutex is not poisoned").push(reason);
        }
    });
    seen
}

// Probes succeed while publishes fail, as with a full queue, lost responses, a closed pipe or an error for another
// topic.
#[tokio::test(start_paused = true)]
async fn publish_failures_count_as_one_outage_even_if_health_checks_pass_in_between() {
    let kinds = [ErrorKind::Throttled, ErrorKind::Unconfirmed, ErrorKind::Misconfigured, ErrorKind::Unavailable];
    for (kind, most) in kinds.map(|kind| (kind, if kind == ErrorKind::Unavailable { 2 } else { 1 })) {
        let store = MemoryStore::new();
        let recovered = Arc::new(AtomicBool::new(true));
        let works = Arc::clone(&recovered);
        let publisher = Arc::new(MemoryPublisher::new().with_script(move |_, _| match works.load(Relaxed) {
            true => Scripted::Confirm,
            false => Scripted::Fail(PublishError::new(kind, "does not take events").with_topic("elsewhere")),
        }));
        insert(&store, ["first"]);
        let mut config = config();
        // Avoid dead letters: an isolated event can use attempts if its response is lost while probes succeed.
        config.max_attempts = 1_000;
        let running = run(config, &store, &publisher);
        settled(&store).await;
        running.status(|status| status.not_ready().is_none()).await;
        recovered.store(false, Relaxed);
        insert(&store, 0..50);
        running.status(|status| status.not_ready().is_some()).await;
        if most == 2 {
            // The first successful probe ends the outage, and the next failed publish starts another.
            elapse(SECOND).await;
        }
        let (seen, turns) = (record(&running.health), running.health.turns());
        elapse(60 * SECOND).await;
        let outages = running.health.counters().outages;
        let flickers = seen.lock().unwrap().iter().filter(|reason| reason.is_none()).count();
        if kind != ErrorKind::Unconfirmed {
            assert!(outages <= most, "{kind}: {outages} outages reported");
            assert_eq!(flickers, 0, "{kind}: became ready during the outage");
            assert_no_retries_or_dead_letters(&store);
            let calls = publisher.view(|view| view.publishes());
            assert!(calls < 150, "{kind}: the backoff must grow; {calls} calls in a minute");
        }
        let turns = running.health.turns() - turns;
        assert!(turns < 60 * 150, "{kind}: {turns} loop iterations in a minute");
        recovered.store(true, Relaxed);
        settled(&store).await;
        running.status(|status| status.not_ready().is_none()).await;
        publisher.view(|view| assert_eq!((view.inversions(), view.copies()), (vec![], 0)));
        running.stop().await;
    }
}

// While only part of each batch succeeds, the outage continues and the backoff keeps growing.
#[tokio::test(start_paused = true)]
async fn partial_batch_success_does_not_end_an_outage() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, _| match event.aggregate_id.as_str() {
        "refused" => Scripted::fail(ErrorKind::Misconfigured),
        _ => Scripted::Confirm,
    }));
    let running = run(config(), &store, &publisher);
    running.status(|status| status.not_ready().is_none()).await;
    insert(&store, ["refused"]);
    running.status(|status| status.not_ready().is_some()).await;
    let (calls, seen) = (publisher.view(|view| view.publishes()), record(&running.health));
    for n in 0..240 {
        insert(&store, [n]);
        elapse(250 * MILLI).await;
    }
    let calls = publisher.view(|view| view.publishes()) - calls;
    assert!(calls < 90, "{calls} calls in a minute");
    assert!(seen.lock().unwrap().iter().all(Option::is_some), "{seen:?}");
    assert_eq!(running.health.counters().outages, 1);
    assert!(publisher.view(|view| view.delivered().len()) > 200, "other events are still delivered");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn outage_ends_when_the_only_failing_event_is_dead_lettered() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|_, nth| match nth {
        1 => Scripted::fail(ErrorKind::Throttled),
        _ => Scripted::fail(ErrorKind::Rejected),
    }));
    let running = run(dead_lettering(), &store, &publisher);
    running.status(|status| status.not_ready().is_none()).await;
    insert(&store, ["a"]);
    running.status(|status| status.not_ready().is_some()).await;
    running.status(|status| status.not_ready().is_none()).await;
    assert_eq!(store.view(|view| view.dead_letters().len()), 1);
    running.stop().await;
}

// Successful lease renewals and settles must not mask failing reads.
#[tokio::test(start_paused = true)]
async fn relay_is_not_ready_while_reads_fail_even_if_lease_renewals_succeed() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let running = run(config(), &store, &publisher);
    running.status(|status| status.not_ready().is_none()).await;
    for _ in 0..100 {
        store.script(Call::Read, Fault::Refuse(StoreErrorKind::Unprepared));
    }
    running.status(|status| status.not_ready().is_some()).await;
    let (renewals, seen) = (store.calls(Call::Renew), record(&running.health));
    let begun = Instant::now();
    store.wait_until(|view| view.calls(Call::Renew) >= renewals + 3).await;
    assert!(begun.elapsed() > 10 * SECOND);
    assert!(seen.lock().unwrap().iter().all(Option::is_some), "{seen:?}");
    running.status(|status| status.not_ready().is_none()).await;
    insert(&store, 0..5);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 5);
    running.stop().await;
}
