//! A publisher whose calls take a second, however few events they have.

use std::sync::Arc;

use outbox_core::{CallMode, Capabilities, ErrorKind};
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::crashing_events::{crash_twice, short_lease};
use crate::engine::fixture::{SECOND, assert_once_in_order, config, insert, run, settled};

fn periodic() -> MemoryPublisher {
    let capabilities = Capabilities::CAUTIOUS.with_calls(CallMode::LongBatches);
    MemoryPublisher::new().with_capabilities(capabilities).with_ordered_batches(usize::MAX)
}

#[tokio::test(start_paused = true)]
async fn each_wait_covers_half_the_window_with_any_number_of_aggregates() {
    const EVENTS: usize = 24_000;
    for aggregates in [1, 50, 10_000] {
        let (store, publisher) = (MemoryStore::new(), Arc::new(periodic().with_latency(SECOND)));
        insert(&store, (0..EVENTS).map(|number| number % aggregates));

        let started = Instant::now();
        let running = run(config().with_window(12_000), &store, &publisher);
        publisher.wait_for(EVENTS).await;
        assert!(started.elapsed() < 6 * SECOND, "{aggregates} aggregates took {:?}", started.elapsed());

        settled(&store).await;
        assert_once_in_order(&store, &publisher, EVENTS);
        assert!(publisher.view(|view| view.most_in_flight()) <= 12_000);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn busy_aggregate_does_not_starve_others() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(periodic().with_latency(SECOND)));
    insert(&store, std::iter::repeat_n("hot", 16_000));
    let cold = insert(&store, ["cold"])[0].id;
    let running = run(config().with_window(6_000), &store, &publisher);
    settled(&store).await;

    let position = publisher.delivered_ids().iter().position(|id| *id == cold).unwrap();
    assert!(position <= 8_000, "the cold event waited for {position} others");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn window_is_raised_unless_it_is_set() {
    for (config, in_flight) in [(config(), 5_000..=10_000), (config().with_window(2_000), 1..=2_000)] {
        let (store, publisher) = (MemoryStore::new(), Arc::new(periodic().with_latency(SECOND)));
        insert(&store, std::iter::repeat_n("a", 10_000));
        let running = run(config, &store, &publisher);
        settled(&store).await;

        let most = publisher.view(|view| view.most_in_flight());
        assert!(in_flight.contains(&most), "{most} events were in flight");
        running.stop().await;
    }
}

// An event that loses two acknowledgements in a row is sent alone, which takes a second each.
#[tokio::test(start_paused = true)]
async fn lost_acknowledgement_lowers_the_window_and_keeps_the_order() {
    let publisher = periodic().with_latency(SECOND).with_script(|event, nth| match (event.id, nth) {
        (1_001, 1) => Scripted::fail(ErrorKind::Unconfirmed),
        _ => Scripted::Confirm,
    });
    let (store, publisher) = (MemoryStore::new(), Arc::new(publisher));
    insert(&store, std::iter::repeat_n("a", 10_000));
    let running = run(config(), &store, &publisher);

    publisher.wait_for(1_001).await;
    let resent = publisher.view(|view| view.in_flight());
    assert!((1..=2_000).contains(&resent), "{resent} events were resent at once");

    settled(&store).await;
    assert_once_in_order(&store, &publisher, 10_000);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn window_stays_low_while_events_with_lost_acknowledgements_are_resent() {
    const EVENTS: usize = 20_000;
    let script = |_: &_, nth| if nth == 1 { Scripted::fail(ErrorKind::Unconfirmed) } else { Scripted::Confirm };
    let (store, publisher) = (MemoryStore::new(), Arc::new(periodic().with_latency(SECOND).with_script(script)));
    insert(&store, 0..EVENTS);
    let running = run(config(), &store, &publisher);

    for delivered in [4_000, 8_000, 12_000] {
        publisher.wait_for(delivered).await;
        // tidy: the clock is paused, and this moves it to the middle of the next call
        tokio::time::sleep(SECOND / 2).await;
        let resent = publisher.view(|view| view.in_flight());
        assert!((1..=2_000).contains(&resent), "{resent} events were resent at once");
    }

    settled(&store).await;
    assert_once_in_order(&store, &publisher, EVENTS);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn repeated_crashes_lower_the_window_to_what_a_search_covers() {
    let store = MemoryStore::new();
    insert(&store, 0..8_000);
    let config = short_lease();
    crash_twice(&config, &store).await;

    let publisher = Arc::new(periodic());
    let running = run(config, &store, &publisher);
    settled(&store).await;

    let (calls, most_in_flight) = publisher.view(|view| (view.publishes(), view.most_in_flight()));
    assert!((2_000..3_000).contains(&calls), "{calls} calls");
    assert!(most_in_flight <= 2_000, "{most_in_flight} events were in flight");
    running.stop().await;
}
