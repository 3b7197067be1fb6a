//! Autovacuum reclaims the space of deleted events, so the `events` table stays small under constant load.
//! With `--full --no-capture`, the test prints its size.

use std::time::Duration;

use outbox_testkit::services::postgres::Options;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::relay::{Relay, RelayConfig};

/// Inserts 20 events. Running it every 10 ms produces 2,000 events per second.
const INSERT: &str = "
    INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', random()::text, 'order.placed', json_build_object('total_cents', 4200, 'note', repeat('-', 80))
      FROM generate_series(1, 20)";
const INSERT_INTERVAL: Duration = Duration::from_millis(10);

/// Aggressive per-table autovacuum settings, for comparison with the defaults.
const AGGRESSIVE: &str = "
    ALTER TABLE outbox.events SET (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000,
      autovacuum_vacuum_insert_scale_factor = 0, autovacuum_vacuum_cost_delay = 0, vacuum_truncate = off)";

const SIZE: &str = "SELECT pg_table_size('outbox.events')";
const DEAD: &str = "SELECT pg_stat_get_dead_tuples('outbox.events'::regclass)";
const BACKLOG: &str = "SELECT coalesce(max(id) - min(id), 0) FROM outbox.events";
const WRITTEN: &str = "SELECT last_value FROM outbox.events_id_seq";

#[tokio::test(flavor = "multi_thread")]
async fn events_table_stays_small_under_load() {
    // Autovacuum checks tables once per minute by default. Without `--full`, the test lowers that interval.
    let (length, naptime) = if is_full() { (150, "1min") } else { (2, "1s") };
    println!("{}", busy("with PostgreSQL's options", "", seconds(length), naptime).await);
    if is_full() {
        println!("{}", busy("with aggressive options", AGGRESSIVE, seconds(length), naptime).await);
    }
}

async fn busy(state: &str, options: &str, length: Duration, naptime: &str) -> String {
    let db = Database::own_with(Options::default().with_setting("autovacuum_naptime", naptime)).await;
    let config = RelayConfig::new(&db.url());
    run(&mut db.connect().await, options).await;
    let relay = config.with("route.0.stdout", "{}").start().await;
    relay.wait_owner().await;
    let (mut conn, mut writer) = (db.connect().await, JoinSet::new());
    writer.spawn(async move {
        let mut ticks = interval(INSERT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            for _ in 0..50 {
                ticks.tick().await;
                run(&mut conn, INSERT).await;
            }
            // On a slow machine, a growing backlog would keep the table large.
            while number(&mut conn, BACKLOG).await > 2_000 {
                pass(Duration::from_millis(100)).await;
            }
        }
    });

    let (mut conn, mut largest, mut max_dead, mut before) = (db.connect().await, 0, 0, (0.0, 0.0));
    for part in 0..20 {
        pass(length / 20).await;
        largest = largest.max(number(&mut conn, SIZE).await);
        max_dead = max_dead.max(number(&mut conn, DEAD).await);
        if part == 17 {
            before = reads(&relay).await;
        }
    }
    let after = reads(&relay).await;
    // A row takes about 200 bytes, so less than 100 bytes per written row shows that space is being reused.
    until("the table is less than half the size of all rows written", async || {
        number(&mut conn, SIZE).await < 100 * number(&mut conn, WRITTEN).await
    })
    .await;
    writer.shutdown().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.stop().await, Some(0));
    let written = number(&mut conn, WRITTEN).await;
    let milliseconds = 1000.0 * (after.0 - before.0) / (after.1 - before.1);
    format!(
        "{state}: {written} events; the table had {} KiB and {max_dead} dead rows at most; a read took \
         {milliseconds:.1} ms on average at the end",
        largest / 1024
    )
}

/// Returns the total duration of all reads in seconds, and their count.
async fn reads(relay: &Relay) -> (f64, f64) {
    let text = relay.scrape().await;
    let value = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).expect("the metric is exported");
        line.rsplit(' ').next().unwrap().parse().unwrap()
    };
    (value("outbox_read_duration_seconds_sum"), value("outbox_read_duration_seconds_count"))
}
