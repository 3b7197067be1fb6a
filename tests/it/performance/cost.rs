//! Bounds the database cost per event in hardware-independent units: round trips, WAL bytes and row updates.
//!
//! These tests count a relay's calls. `plans.rs` in `outbox-pg` checks the query plan and messages of each call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use outbox_pg::PgConfig;
use outbox_relay::Ordering;
use outbox_testkit::memory::MemoryPublisher;
use outbox_testkit::services::postgres::Options;
use sqlx::PgConnection;

use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::{is_full, pass, until};
use crate::fixtures::doorbell::{DoorbellRelay, enqueue, wait_asleep};
use crate::fixtures::embedded::{Embedded, config};
use crate::fixtures::recorder::Recorder;
use crate::fixtures::tap::Tap;

/// The backlog is large enough that the few round trips at shutdown are negligible.
const EVENTS: usize = 50_000;

/// The limit on round trips per 1,000 events, excluding the queries for the low watermark. A read takes three round
/// trips and returns up to 5,000 events, a settle takes one, and startup and shutdown add a few.
const MAX_ROUND_TRIPS: f64 = 3.0;

/// Polls, renewals and partial settles run on timers, so a slow run may make this many more round trips per second.
const TIMED_TRIPS_PER_SECOND: f64 = 12.0;

/// The limit on WAL bytes per event. A `DELETE` record has 54 bytes and is aligned to 8 bytes. The remainder covers WAL
/// page headers, commit records and relay startup.
const MAX_WAL_BYTES: f64 = 60.0;

const WAL: &str = "SELECT (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint";

async fn write(conn: &mut PgConnection, events: usize) {
    let write = format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', 'order-' || n % 10000, 'order.changed', '{{\"total_cents\":4200}}'
           FROM generate_series(1, {events}) AS n"
    );
    run(conn, &write).await;
}

/// Starts a server without autovacuum and checkpoints, because both add WAL.
async fn database() -> Database {
    Database::own_with(Options::default().with_setting("autovacuum", "off").with_setting("checkpoint_timeout", "1d"))
        .await
}

/// Returns the round trips per 1,000 events, starting at the first read and excluding watermark queries.
#[allow(clippy::cast_precision_loss, reason = "small numbers")]
fn per_thousand(trips: &[String]) -> f64 {
    let is_watermark_query = |trip: &String| trip.contains("pg_lock_status");
    let trips = &trips[trips.iter().position(is_watermark_query).unwrap()..];
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    for trip in trips {
        let caller = trip.split_once("Called by: ").and_then(|(_, rest)| rest.lines().next());
        *kinds.entry(caller.or_else(|| trip.lines().next()).unwrap_or_default()).or_default() += 1;
    }
    let watermarks = trips.iter().filter(|trip| is_watermark_query(trip)).count();
    let counted = (trips.len() - watermarks) as f64 * 1000.0 / EVENTS as f64;
    println!("{counted:.2} round trips per 1000 events, and {watermarks} watermark queries in total: {kinds:#?}");
    counted
}

/// Asserts that no row was updated. It first waits until the statistics include all deletions, because a session may
/// report its row counts only when it ends.
async fn assert_nothing_was_updated(conn: &mut PgConnection) {
    let counted =
        |what| format!("SELECT {what} FROM pg_stat_user_tables WHERE schemaname = 'outbox' AND relname = 'events'");
    until("the statistics include all deletions", async || {
        number(conn, &counted("n_tup_del")).await == i64::try_from(EVENTS).unwrap()
    })
    .await;
    assert_eq!(number(conn, &counted("n_tup_upd")).await, 0);
}

#[allow(clippy::cast_precision_loss, reason = "small numbers")]
async fn drains_a_backlog(ordering: Ordering) {
    let db = database().await;
    let mut conn = db.connect().await;
    write(&mut conn, EVENTS).await;
    let (tap, recorder, written) = (Tap::start(&db.url()).await, Recorder::new(), number(&mut conn, WAL).await);
    let mut config = config();
    config.ordering = ordering;
    config.poll_interval = Duration::from_secs(1);
    let started = Instant::now();
    let relay = Embedded::alone(&tap.url(&db.url()), config, &recorder).await;
    recorder.wait_distinct(EVENTS).await;
    // Shutdown deletes all acknowledged events. Polling the table instead would prune pages, which writes WAL.
    relay.stop().await;
    let (trips, wal) = (per_thousand(&tap.take()), number(&mut conn, WAL).await - written);
    let max_trips = MAX_ROUND_TRIPS + started.elapsed().as_secs_f64() * TIMED_TRIPS_PER_SECOND * 1000.0 / EVENTS as f64;
    let wal = wal as f64 / EVENTS as f64;
    println!("{wal:.1} bytes of WAL for each event");
    assert_nothing_was_updated(&mut conn).await;
    assert!(trips <= max_trips, "{trips} round trips for 1000 events");
    assert!(wal <= MAX_WAL_BYTES, "{wal} bytes of WAL for each event");
}

#[tokio::test(flavor = "multi_thread")]
async fn ordered_delivery_of_a_backlog_stays_within_its_budget_of_round_trips_and_wal_bytes() {
    drains_a_backlog(Ordering::Aggregate).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn unordered_delivery_of_a_backlog_stays_within_its_budget_of_round_trips_and_wal_bytes() {
    drains_a_backlog(Ordering::None).await;
}

/// Whether the round trips include exactly one read, which has three statements.
fn is_one_read(trips: &[String]) -> bool {
    let reads: Vec<_> =
        trips.iter().filter(|trip| trip.contains("READ ONLY") && trip.contains("EXECUTE outbox_")).collect();
    matches!(reads[..], [read] if read.split(';').count() == 3)
}

/// Samples and deletes run on timers, so their limits depend on the duration. A relay polls by design while its
/// server responds slowly, so the test waits for a series of events during which it does not.
#[tokio::test(flavor = "multi_thread")]
async fn single_event_costs_one_round_trip_of_three_statements_and_no_lock_sample() {
    let db = Database::own().await;
    let (tap, recorder, mut conn) = (Tap::start(&db.url()).await, Recorder::new(), db.connect().await);
    let relay = DoorbellRelay::start(&PgConfig::new(tap.url(&db.url())), &recorder);
    wait_asleep(&db).await;
    let mut deliver = async |events: usize| {
        let mut trips = Vec::new();
        for _ in 0..events {
            recorder.wait_for(enqueue(&mut conn).await).await;
            pass(Duration::from_millis(20)).await;
            trips.push(tap.take());
        }
        trips
    };
    deliver(10).await;
    until("a series of 24 events stays within the budget", async || {
        let started = Instant::now();
        let trips = deliver(24).await;
        let millis = usize::try_from(started.elapsed().as_millis()).unwrap();

        let single_reads = trips.iter().filter(|trips| is_one_read(trips)).count();
        let count = |text: &str| trips.iter().flatten().filter(|trip| trip.contains(text)).count();
        let samples = count("pg_current_snapshot");
        // Only a delete has a `bytea` argument.
        let deletes = count(r"(E'\\x");
        println!("{millis} ms: {single_reads} events with one read, {samples} samples, {deletes} deletes");
        single_reads >= 18 && samples <= 2 + millis / 5_000 && (1..=2 + millis / 100).contains(&deletes)
    })
    .await;
    relay.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_of_one_aggregate_is_fetched_about_once() {
    let db = Database::shared("cost_hot");
    let write = format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', 'hot', 'order.changed', to_json(repeat('x', 300)) FROM generate_series(1, {EVENTS})"
    );
    let cases = [(config(), 700), (config().with_large_batches(), 1_300)];
    for (config, max_run) in cases.into_iter().take(if is_full() { 2 } else { 1 }) {
        run(&mut db.connect().await, &write).await;
        let publisher = Arc::new(MemoryPublisher::new().with_ordered_batches(max_run));
        let relay = Embedded::alone(&db.url(), config, &publisher).await;
        until("the outbox is empty", async || db.count("events").await == 0).await;
        let again = usize::try_from(relay.health.counters().spilled).unwrap();
        println!("{again} of {EVENTS} events were fetched twice, with runs of {max_run}");
        assert!(again <= EVENTS / 5, "{again} of {EVENTS} events were fetched twice");
        relay.stop().await;
    }
}
