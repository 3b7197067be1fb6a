//! Jitter spreads out the polls and reconnects of idle relays that were woken at the same time.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use outbox_testkit::services::postgres;
use tokio::task::block_in_place;
use tokio::time::Instant;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::load;
use crate::fixtures::relay::{Relay, RelayConfig};

/// The observation period, in seconds.
const OBSERVED_SECONDS: u64 = 8;

/// SQL text that identifies a read in the server log. It appears only in the first statement of each read.
const READ: &str = "'{}'::int[] AS processes";
/// The first statement of a listener session, which runs once per connection. It subscribes to a test channel, on which
/// the relay verifies that notifications arrive before it subscribes to the real one.
const LISTEN: &str = ": LISTEN \"outbox_echo_";

/// The server log from a given offset. Each server start creates a new log.
struct Log {
    path: PathBuf,
    begun: usize,
}

impl Log {
    fn from_now(db: &mut Database) -> Self {
        let path = db.server().log();
        let begun = fs::read(&path).unwrap().len();
        Self { path, begun }
    }

    /// Returns the timestamps, in milliseconds, of the lines that contain `what`.
    fn times(&self, what: &str) -> Vec<u64> {
        let text = String::from_utf8_lossy(&fs::read(&self.path).unwrap()[self.begun..]).into_owned();
        let (mut now, mut times) = (0, Vec::new());
        for line in text.lines() {
            // Continuation lines of a multi-line statement have no timestamp.
            if let Some((time, _)) = line.split_once('|')
                && let Ok(time) = time.replace('.', "").parse()
            {
                now = time;
            }
            if line.contains(what) {
                times.push(now);
            }
        }
        times
    }
}

/// Given the time slot of each log entry, returns the number of entries in the busiest slot.
fn fullest_slot(slots: impl Iterator<Item = u64>) -> usize {
    let mut counts = BTreeMap::new();
    slots.for_each(|slot| *counts.entry(slot).or_insert(0) += 1);
    counts.into_values().max().unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn idle_relays_spread_out_polls_and_reconnects() {
    let count = if is_full() { 50 } else { 16 };
    let options = postgres::Options::default().with_setting("max_connections", "600");
    let options = options.with_setting("log_line_prefix", "%n|").with_setting("log_connections", "on");
    let mut db = Database::own_with(options).await;
    let config = RelayConfig::new(&db.url());
    let config = config.with("route.0.stdout", "{}").with("relay.poll_interval", "1s").with("relay.lease", "30s");
    load::prepare(&db).await;
    let mut relays: Vec<Relay> = Vec::new();
    while relays.len() < count {
        relays.extend(join_all((0..8.min(count - relays.len())).map(|_| config.start())).await);
    }
    let owners =
        "SELECT count(DISTINCT owner) FROM outbox.buckets WHERE (SELECT count(owner) FROM outbox.buckets) = 64";
    until("each relay owns buckets", || async { db.number(owners).await == i64::try_from(count).unwrap() }).await;
    run(&mut db.connect().await, "ALTER SYSTEM SET log_statement = 'all'").await;
    run(&mut db.connect().await, "SELECT pg_reload_conf()").await;

    // A stall of the machine synchronizes the relays and makes them poll, so wait for a round without one.
    until("polls are spread out and within their budget", async || {
        relays.iter().for_each(|relay| relay.signal("STOP"));
        pass(seconds(3)).await;
        relays.iter().for_each(|relay| relay.signal("CONT"));
        // All relays read at once on resuming. Jitter must spread out their later polls.
        pass(seconds(2)).await;
        let (begun, log) = (Instant::now(), Log::from_now(&mut db));
        pass(seconds(OBSERVED_SECONDS)).await;
        until("reads are logged", || std::future::ready(log.times(READ).len() > count)).await;
        let (reads, watched) = (log.times(READ), begun.elapsed().as_secs());
        // Group the reads by their 50 ms slot within the one-second poll interval.
        let synchronized = fullest_slot(reads.iter().map(|time| time % 1_000 / 50));
        println!("{count} idle relays: {} reads in {watched} s, {synchronized} of them in the same slot", reads.len());
        let budget = count * usize::try_from(watched).unwrap() * 3 / 2;
        synchronized < reads.len() / 2 && reads.len() < budget
    })
    .await;

    let (log, written) = (Log::from_now(&mut db), Instant::now());
    load::commit(&mut db.connect().await, "one").await;
    until("the event is delivered", || async { db.count("events").await == 0 }).await;
    pass(Duration::from_millis(500)).await;
    let (wakeup_reads, took) = (log.times(READ).len(), written.elapsed());
    println!("one event: {wakeup_reads} reads in {took:?}");
    // The notification wakes every relay, and each polls until it sleeps again. Allow each relay one read per 25
    // ms, plus 20.
    let each = 20 + usize::try_from(took.as_millis() / 25).unwrap();
    assert!(wakeup_reads < count * each, "{wakeup_reads} reads for one event");

    until("reconnects are spread out", async || {
        block_in_place(|| db.server().restart(postgres::Mode::Fast)).unwrap();
        let log = Log { path: db.server().log(), begun: 0 };
        until("all listeners reconnect", || std::future::ready(log.times(LISTEN).len() >= count)).await;
        let listened = log.times(LISTEN);
        let synchronized = fullest_slot(listened.iter().map(|time| time / 250));
        println!(
            "after a restart: {synchronized} of {count} listeners reconnect together, the last {} ms after the first",
            listened[count - 1] - listened[0]
        );
        synchronized <= count / 2
    })
    .await;
}
