//! A relay starts on a backlog of millions of events, under a short `statement_timeout`.

use std::time::Duration;

use outbox_testkit::services::postgres;
use tokio::task::block_in_place;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, pass, until};
use crate::fixtures::relay::RelayConfig;

/// The memory limit, regardless of the size of the backlog.
const MAX_RESIDENT: u64 = 256 * 1024 * 1024;

/// Returns the lowest pending row ID, or 0 if the outbox is empty.
const LOWEST: &str = "SELECT coalesce(min(id), 0) FROM outbox.events";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn startup_on_large_backlog_delivers_promptly_with_bounded_memory() {
    let events: u64 = if is_full() { 10_000_000 } else { 500_000 };
    let mut db = Database::own().await;
    let mut conn = db.connect().await;
    run(&mut conn, "CREATE ROLE hurried LOGIN SUPERUSER; ALTER ROLE hurried SET statement_timeout = '2s'").await;
    let fill = format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', 'order-' || n % 200000, 'order.changed', '{{\"a\":\"0123456789012345678901234567890123456789\"}}'
           FROM generate_series(1, {events}) AS n"
    );
    run(&mut conn, &fill).await;
    // Restart the server so that its buffer cache is cold. The table has no statistics either.
    block_in_place(|| db.server().restart(postgres::Mode::Fast)).unwrap();
    let config = RelayConfig::new(&db.url().replace("postgres@", "hurried@"));
    let relay = config.with("route.0.stdout", "{}").with("relay.lease", "15s").start().await;
    until("the first event is delivered", || async { db.number(LOWEST).await != 1 }).await;

    let (mut peak, mut before) = (0, 0);
    for _ in 0..10 {
        pass(Duration::from_millis(500)).await;
        until("the relay is ready", async || relay.probe("/readyz").await.0 == 200).await;
        relay.scrape().await;
        peak = peak.max(relay.resident_bytes());
        let mut now = 0;
        until("delivery progresses", async || {
            now = db.number(LOWEST).await;
            now > before || now == 0
        })
        .await;
        before = now;
    }
    assert!(peak < MAX_RESIDENT, "{peak} bytes");
    // On a slow machine any statement may time out once, but one that scans the backlog would always do so.
    until("the gauges are sampled", async || relay.scrape().await.contains("\noutbox_events_pending{")).await;
    assert_eq!(relay.stop().await, Some(0));
}
