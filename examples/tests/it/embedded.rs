//! Tests of the embedded relay, through `PgRelay`.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Envelope, NewEvent, Payload};
use outbox_fixtures::committed;
use outbox_fixtures::wait::{block_until, guarded};
use outbox_pg::{Outbox, Partition, PgConfig, migrate};
use outbox_relay::{HandlerPublisher, PgRelay, PgRelayBuilder, RouteConfig};
use outbox_testkit::memory::MemoryPublisher;
use outbox_testkit::services::postgres::require_database;

#[tokio::test(flavor = "multi_thread")]
async fn builder_enables_notifications_scheduling_history_and_health() {
    let db = require_database("pg_relay");
    let database = PgConfig::new(&db.url);
    let mut conn = database.connect().await.unwrap();
    migrate::ensure(&mut conn, &database.schema).await.unwrap();
    let (sender, mut delivered) = tokio::sync::mpsc::unbounded_channel();
    let publisher = HandlerPublisher::new(move |event: Envelope| {
        std::future::ready(sender.send(event.event_id).map_err(Into::into))
    });
    let builder = PgRelay::builder(database).with_history(Duration::from_secs(3_600), Partition::Day);
    let relay = builder.publish("orders", publisher).build().unwrap();
    let health = relay.health();
    assert!(!health.is_ready());
    let running = tokio::spawn(relay.run(async move { delivered.recv().await }));
    let is_listening = |line: &str| line.starts_with("outbox_listener_up{") && line.ends_with("} 1");
    block_until("the relay listens", || health.is_ready() && health.metrics().lines().any(is_listening));
    block_until("retention is measured", || health.metrics().contains("\noutbox_retention_age_seconds"));
    assert!(health.is_live());

    let event = NewEvent::new("order", "17", "order.expired", Payload::raw_json("{}"));
    let id = committed!(&mut conn, |tx| Outbox::default().enqueue_in(tx, Duration::ZERO, &event)).await.unwrap();
    assert_eq!(guarded("the event is delivered", running).await.unwrap().unwrap(), Some(id));
    assert!(health.is_live() && !health.is_ready());
    assert_eq!(db.psql("SELECT event_id FROM outbox.history").unwrap().trim(), id.to_string());
}

#[tokio::test]
async fn builder_names_the_invalid_setting() {
    let database = || PgConfig::new("postgres://127.0.0.1/unused");
    let routed =
        |database, route: RouteConfig| PgRelay::builder(database).publish(route, Arc::new(MemoryPublisher::new()));
    let valid = || routed(database(), RouteConfig::new("a"));
    let field = |builder: PgRelayBuilder| builder.build().unwrap_err().into_iter().next().unwrap().field;
    assert_eq!(field(PgRelay::builder(database())), "route");
    assert_eq!(field(routed(database(), RouteConfig::new("a").with_window(0))), "route[0].window");
    assert_eq!(field(routed(database().with_max_connections(1), RouteConfig::new("a"))), "max_connections");
    assert_eq!(field(valid().with_doorbell(Duration::ZERO)), "fallback");
    assert_eq!(field(valid().with_history(Duration::MAX, Partition::Day)), "history.keep");
    assert_eq!(field(valid().with_dead_letter_retention(Duration::ZERO)), "dead_letters.keep");
}
