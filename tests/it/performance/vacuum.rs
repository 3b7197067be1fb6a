//! The busiest table under autovacuum as PostgreSQL has it, beside a relay that works: what was deleted makes room for what
//! comes. The figures of `docs/performance.md` come from the long form.

use std::time::Duration;

use outbox_testkit::services::postgres::Options;
use tokio::task::JoinSet;
use tokio::time::interval;

use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::{is_full, pass, seconds, until, within};
use crate::fixtures::relay::{Relay, RelayConfig};

/// Twenty events each ten milliseconds: 2000 a second.
const INSERT: &str = "
    INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', random()::text, 'order.placed', json_build_object('total_cents', 4200, 'note', repeat('-', 80))
      FROM generate_series(1, 20)";
const EACH: Duration = Duration::from_millis(10);

/// What an eager administrator would set.
const EAGER: &str = "
    ALTER TABLE outbox.events SET (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 1000,
      autovacuum_vacuum_insert_scale_factor = 0, autovacuum_vacuum_cost_delay = 0, vacuum_truncate = off)";

const SIZE: &str = "SELECT pg_table_size('outbox.events')";
const DEAD: &str = "SELECT pg_stat_get_dead_tuples('outbox.events'::regclass)";
const WRITTEN: &str = "SELECT last_value FROM outbox.events_id_seq";

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_table_stays_small() {
    // A server looks once a minute which tables need it; the short form does not wait for that.
    let (length, naptime) = if is_full() { (150, "1min") } else { (2, "1s") };
    within(seconds(2 * length + 120), async {
        println!("{}", busy("with PostgreSQL's options", "", seconds(length), naptime).await);
        if is_full() {
            println!("{}", busy("with eager options", EAGER, seconds(length), naptime).await);
        }
    })
    .await;
}

async fn busy(state: &str, options: &str, length: Duration, naptime: &str) -> String {
    let Some(db) = Database::own_with(Options::default().with_setting("autovacuum_naptime", naptime)).await else {
        return format!("{state}: no server");
    };
    let Some(config) = RelayConfig::new(&db.url()) else { return format!("{state}: no relay") };
    run(&mut db.connect().await, options).await;
    let relay = config.with("route.0.stdout", "{}").start().await;
    relay.wait_owner(seconds(20)).await;
    let (mut conn, mut writer) = (db.connect().await, JoinSet::new());
    writer.spawn(async move {
        let mut ticks = interval(EACH);
        loop {
            ticks.tick().await;
            run(&mut conn, INSERT).await;
        }
    });

    let (mut conn, mut largest, mut most_dead, mut before) = (db.connect().await, 0, 0, (0.0, 0.0));
    for part in 0..20 {
        pass(length / 20).await;
        largest = largest.max(number(&mut conn, SIZE).await);
        most_dead = most_dead.max(number(&mut conn, DEAD).await);
        if part < 18 {
            before = reads(&relay).await;
        }
    }
    let after = reads(&relay).await;
    // A row takes some 200 bytes. While no room is used again all that were ever written would still have theirs.
    until(seconds(60), "less than half of what was written has room of its own", async || {
        number(&mut conn, SIZE).await < 100 * number(&mut conn, WRITTEN).await
    })
    .await;
    writer.shutdown().await;
    until(seconds(30), "the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.stop().await, Some(0));
    let written = number(&mut conn, WRITTEN).await;
    let milliseconds = 1000.0 * (after.0 - before.0) / (after.1 - before.1);
    format!(
        "{state}: {written} events; the table had {} KiB and {most_dead} dead rows at most; a read took {milliseconds:.1} ms \
         on average at the end",
        largest / 1024
    )
}

/// The seconds that all reads took, and how many they were.
async fn reads(relay: &Relay) -> (f64, f64) {
    let text = relay.scrape().await;
    let value = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).expect("the relay tells it");
        line.rsplit(' ').next().unwrap().parse().unwrap()
    };
    (value("outbox_read_duration_seconds_sum"), value("outbox_read_duration_seconds_count"))
}
