//! Database outages, lost responses, restarts and full sweeps.

use std::sync::Arc;

use outbox_core::{ErrorKind, StoreErrorKind};
use outbox_fixtures::tier::workload;
use outbox_relay::OnDead;
use outbox_testkit::memory::{Call, Fault, MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, SECOND, assert_once_in_order, config, dead_lettering, elapse, event, insert, run, settled,
};

#[tokio::test(start_paused = true)]
async fn database_outage_stops_publishing_once_the_window_is_full_and_causes_no_duplicates() {
    // One outage is shorter than the lease, and one is longer.
    for outage in [5 * SECOND, 120 * SECOND] {
        let store = MemoryStore::new();
        let publisher = Arc::new(MemoryPublisher::new().with_latency(5 * MILLI));
        insert(&store, 0..200);
        let mut config = config();
        (config.window, config.batch_size) = (10, 4);
        let running = run(config, &store, &publisher);
        publisher.wait_for(50).await;
        store.set_down(StoreErrorKind::Unavailable);
        let settled_before = store.view(|view| view.settled());
        running.status(|status| status.store_error.is_some()).await;
        elapse(outage).await;
        let unsettled = publisher.view(|view| view.delivered().len()) - usize::try_from(settled_before).unwrap();
        assert!(unsettled <= 10, "{unsettled} events were published but not settled");
        let calls = [Call::Settle, Call::Read, Call::Renew].map(|call| store.calls(call));
        let most = outage.as_secs() * 5 + 100;
        assert!(calls.iter().sum::<u64>() <= 2 * most, "{calls:?} calls");
        store.set_up();
        let back = Instant::now();
        settled(&store).await;
        assert!(back.elapsed() < 5 * SECOND, "recovered after {:?}", back.elapsed());
        assert_once_in_order(&store, &publisher, 200);
        running.status(|status| status.not_ready().is_none()).await;
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn settle_is_retried_after_a_lost_response() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    store.script(Call::Settle, Fault::FailAfterWork(StoreErrorKind::Unavailable));
    store.script(Call::Settle, Fault::Refuse(StoreErrorKind::Failed));
    insert(&store, (0..10).map(|n| n % 2));
    let running = run(config(), &store, &publisher);
    store.wait_until(|view| view.pending() == 0 && view.calls(Call::Settle) > 2).await;
    assert_once_in_order(&store, &publisher, 10);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn events_are_published_again_if_their_settle_finds_another_server() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    store.script(Call::Settle, Fault::Refuse(StoreErrorKind::Restarted));
    insert(&store, ["a", "a"]);
    let running = run(config(), &store, &publisher);
    settled(&store).await;
    let delivered: Vec<i64> = publisher.view(|view| view.delivered().iter().map(|event| event.id).collect());
    assert_eq!(delivered, [1, 2, 1, 2]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failed_publish_is_counted_as_one_attempt_even_if_its_write_back_is_retried() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_script(|event, _| match event.id {
        1 => Scripted::fail(ErrorKind::Failed),
        2 => Scripted::fail(ErrorKind::Rejected),
        _ => Scripted::Confirm,
    }));
    for fault in [
        Fault::Refuse(StoreErrorKind::Unavailable),
        Fault::FailAfterWork(StoreErrorKind::Unavailable),
        Fault::FailAfterWork(StoreErrorKind::Failed),
    ] {
        store.script(Call::WriteBack, fault);
    }
    let events = insert(&store, ["a", "b", "a", "b"]);
    let mut config = dead_lettering();
    (config.retry_initial, config.retry_max) = (60 * SECOND, 60 * SECOND);
    let running = run(config, &store, &publisher);
    publisher.wait_for(1).await;
    // Wait for five calls: three for the batch of two write-backs, which the third fault rejects, then one for each.
    store.wait_until(|view| view.calls(Call::WriteBack) >= 5).await;
    elapse(SECOND).await;
    store.view(|view| {
        assert_eq!(view.retry(1).map(|row| row.attempts), Some(1));
        assert_eq!(view.dead_letters().len(), 1);
    });
    assert_eq!(publisher.view(|view| view.times(events[0].event_id)), 1);
    assert_eq!(publisher.delivered_ids(), [4]);
    assert_eq!(running.health.counters().failed, 1);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn failed_reads_lose_no_events() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(MILLI));
    for n in 0..30 {
        let kind = StoreErrorKind::Unavailable;
        store.script(Call::Read, if n % 3 == 0 { Fault::Refuse(kind) } else { Fault::FailAfterWork(kind) });
        store.script(Call::Read, Fault::Pass);
    }
    insert(&store, (0..3_000).map(|n| n % 10));
    let running = run(config(), &store, &publisher);
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 3_000);
    running.stop().await;
}

/// A read can be slow once because of a lock wait or a paused process. That must not delay later reads.
#[tokio::test(start_paused = true)]
async fn slow_read_does_not_delay_the_next_read() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()));
    insert(&store, ["a"]);
    store.script(Call::Read, Fault::Delay(15 * SECOND));
    let running = run(config(), &store, &publisher);
    publisher.wait_for(1).await;
    insert(&store, ["b"]);
    let begun = Instant::now();
    publisher.wait_for(2).await;
    assert!(begun.elapsed() < 2 * SECOND, "{:?}", begun.elapsed());
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn relay_rescans_the_table_after_a_database_restart_without_publishing_duplicates() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(3 * MILLI));
    insert(&store, (0..600).map(|n| n % 20));
    let mut config = config();
    config.window = 50;
    let running = run(config, &store, &publisher);
    for restart in 1..=5 {
        publisher.wait_for(restart * 80).await;
        store.restart();
        store.wait_until(|view| view.calls(Call::OpenLane) > restart as u64).await;
    }
    settled(&store).await;
    assert_once_in_order(&store, &publisher, 600);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn events_are_delivered_after_the_id_sequence_restarts() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    insert(&store, 0..50);
    let running = run(config(), &store, &publisher);
    settled(&store).await;
    store.truncate();
    let second = insert(&store, 0..50);
    assert_eq!(second[0].id, 1);
    settled(&store).await;
    publisher.view(|view| assert_eq!((view.delivered().len(), view.copies()), (100, 0)));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_sweep_delivers_an_event_that_normal_reads_missed_and_counts_no_others_as_missed() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new().with_latency(MILLI));
    let mut config = config();
    let interval: u32 = workload(20, 60, 60);
    config.full_sweep_interval = interval * SECOND;
    let running = run(config, &store, &publisher);
    let late = || running.health.counters().late_full_sweep;
    for n in 0..5 * interval {
        let mut slow = store.begin();
        slow.insert(&event("slow"));
        insert(&store, [n % 7]);
        elapse(500 * MILLI).await;
        slow.commit();
    }
    settled(&store).await;
    assert!(store.calls(Call::Sweep) >= 2);
    assert_eq!(late(), 0);
    let hidden = store.insert_with_id(5, &event("hidden"));
    elapse(SECOND).await;
    assert!(store.view(|view| view.contains(hidden.id)), "normal reads must miss this event");
    settled(&store).await;
    assert_eq!(late(), 1);
    assert_eq!(publisher.delivered_ids().last(), Some(&hidden.id));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_sweep_behind_a_blocked_event_reads_one_page_per_interval_unless_it_finds_missed_events() {
    // The store's pages have 10,000 rows, so these fill three and a part of the fourth.
    const BEHIND: usize = 35_000;
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    store.insert_defective(&event("blocked"), "headers are not an object");
    insert(&store, std::iter::repeat_n("blocked", BEHIND / 2));
    let in_second_page = store.insert(&event("healthy"));
    insert(&store, std::iter::repeat_n("blocked", BEHIND / 2));
    let in_last_page = store.insert(&event("healthy"));

    let mut config = config().with_on_dead(OnDead::Block);
    config.full_sweep_interval = 10 * SECOND;
    let running = run(config, &store, &publisher);
    elapse(5 * SECOND).await;
    assert_eq!(store.view(|view| view.pending()), BEHIND + 1);
    store.insert_with_id(in_second_page.id, &event("hidden"));
    store.insert_with_id(in_last_page.id, &event("also hidden"));

    // The second run finds an event in its first page, and therefore reads another.
    for expected in [(1, 0), (3, 1), (4, 2), (5, 2)] {
        elapse(10 * SECOND).await;
        assert_eq!((store.calls(Call::Sweep), running.health.counters().late_full_sweep), expected);
    }
    assert_eq!(store.view(|view| view.pending()), BEHIND + 1);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn full_sweep_runs_during_a_long_backlog() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let mut config = config();
    (config.full_sweep_interval, config.batch_size) = (SECOND, 4);
    for _ in 0..4_000 {
        store.script(Call::Read, Fault::Delay(MILLI));
    }
    insert(&store, 0..40_000);
    let running = run(config, &store, &publisher);
    store.wait_until(|view| view.calls(Call::Sweep) > 0).await;
    assert!(store.view(|view| view.pending()) > 1_000, "the sweep waited for the end of the backlog");
    settled(&store).await;
    running.stop().await;
}
