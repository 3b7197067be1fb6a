//! Route readiness and configuration validation.

use std::sync::Arc;

use outbox_core::StoreErrorKind;
use outbox_relay::{Relay, RouteConfig};
use outbox_testkit::memory::{Call, Fault, MemoryPublisher, MemoryStore};

use crate::engine::fixture::{ROUTE, SECOND, config, elapse, insert, run, settled};

#[tokio::test(start_paused = true)]
async fn readiness_requires_both_database_and_broker() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    store.set_down(StoreErrorKind::Unavailable);
    publisher.set_down();
    let running = run(config(), &store, &publisher);
    assert_eq!(running.health.status().not_ready().as_deref(), Some("database: not connected yet"));
    let not_ready = |reason: &'static str| {
        move |status: &outbox_relay::RouteStatus| status.not_ready().is_some_and(|text| text.contains(reason))
    };
    running.status(not_ready("database: refused by the test")).await;
    store.set_up();
    running.status(not_ready("destination: ")).await;
    running.status(not_ready("the destination is down")).await;
    publisher.set_up();
    running.status(|status| status.not_ready().is_none()).await;
    // An idle route detects a database outage by polling, but a broker outage only when it publishes.
    store.set_down(StoreErrorKind::Unavailable);
    running.status(not_ready("database: ")).await;
    store.set_up();
    running.status(|status| status.not_ready().is_none()).await;
    publisher.set_down();
    insert(&store, ["a"]);
    running.status(not_ready("the destination is down")).await;
    publisher.set_up();
    settled(&store).await;
    running.status(|status| status.not_ready().is_none()).await;
    let health = running.health.clone();
    running.stop().await;
    assert_eq!(health.status().not_ready().as_deref(), Some("the route has stopped"));
}

#[tokio::test(start_paused = true)]
async fn relay_without_buckets_is_ready() {
    let store = MemoryStore::new();
    let publisher = Arc::new(MemoryPublisher::new());
    let owner = run(config(), &store, &publisher);
    owner.status(|status| status.owner).await;
    // The owner cannot release any buckets, so the second relay gets none.
    (0..1_000).for_each(|_| store.script(Call::GiveBack, Fault::Refuse(StoreErrorKind::Unavailable)));
    let standby = run(config(), &store.another_relay(), &publisher);
    standby.status(|status| status.not_ready().is_none()).await;
    elapse(30 * SECOND).await;
    let status = standby.health.status();
    assert!(!status.owner && status.not_ready().is_none());
    owner.stop().await;
    standby.status(|status| status.owner).await;
    standby.stop().await;
}

#[tokio::test]
async fn invalid_config_reports_all_errors() {
    let mut config = RouteConfig::new("");
    (config.window, config.lease) = (0, SECOND);
    let refused = Relay::builder(Arc::new(MemoryStore::new())).publish(config, MemoryPublisher::new()).build();
    let fields: Vec<_> = refused.unwrap_err().into_iter().map(|invalid| invalid.error.field).collect();
    assert_eq!(fields, ["name", "window", "lease"]);
}

#[tokio::test(start_paused = true)]
async fn paused_route_is_ready_while_its_destination_is_down() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()));
    publisher.set_down();
    insert(&store, ["a"]);
    let running = run(config(), &store, &publisher);
    for paused in [false, true, false] {
        store.set_paused(ROUTE, paused);
        running.status(|status| status.owner && status.paused == paused).await;
        assert_eq!(running.health.status().not_ready().is_none(), paused);
    }
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn health_returns_snapshots_and_each_change_once() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()));
    let running = run(config(), &store, &publisher);
    let mut health = running.health.clone();
    let before = health.counters();

    insert(&store, ["a"]);
    publisher.wait_for(1).await;
    elapse(5 * SECOND).await;
    assert_eq!((before.published, health.counters().published), (0, 1));
    assert_eq!(health.gauges().breaker, outbox_core::BreakerState::Closed);
    assert!(health.changed().await.unwrap().owner);
    assert!(tokio::time::timeout(60 * SECOND, health.changed()).await.is_err(), "an idle route does not change");

    running.stop().await;
    assert!(health.changed().await.unwrap().ended);
    assert_eq!(health.changed().await, None);
}
