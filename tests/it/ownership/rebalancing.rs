//! Buckets are rebalanced when relays join, leave, crash or freeze.

use std::time::{Duration, Instant};

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::load::{self, Background};
use crate::fixtures::queue::{Consumer, Queue, broker};
use crate::fixtures::relay::{Relay, RelayConfig};

const WINDOW: usize = 200;

/// Waits until all 64 buckets are divided evenly among `relays`, and returns the time that took.
async fn wait_balanced(relays: &[&Relay]) -> Duration {
    let (began, count) = (Instant::now(), relays.len() as u64);
    until("each relay has its share", || async {
        let mut all = 0;
        for relay in relays {
            let buckets = relay.buckets().await;
            if buckets < 64 / count {
                return false;
            }
            all += buckets;
        }
        all == 64
    })
    .await;
    began.elapsed()
}

fn lost_leases(relays: &[&Relay]) -> usize {
    relays.iter().map(|relay| relay.lost_leases()).sum()
}

/// Waits for the outbox to drain, then asserts that all events arrived in order. Returns the number of duplicates.
async fn assert_drained(db: &Database, consumer: &Consumer) -> usize {
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    let history = load::history(db).await;
    until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    let verdict = history.judge(consumer.events());
    println!("{verdict}");
    assert!(verdict.holds(), "{verdict}");
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0), "no attempts are used");
    verdict.duplicates
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_rebalance_when_relays_join_leave_and_crash() {
    let url = broker();
    let db = Database::shared("shares");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let config = config.with_rabbitmq(&url, &queue.name).with("relay.window", &WINDOW.to_string());
    let config = config.with("relay.lease", "6s");
    load::prepare(&db).await;
    let writers = Background::start(&db.url(), if is_full() { 3 } else { 1 });
    let first = config.start().await;
    first.wait_owner().await;
    let mut second = config.start().await;
    let third = config.start().await;
    println!("three relays: {:?}", wait_balanced(&[&first, &second, &third]).await);
    until("the status lists three owners", async || {
        let report = String::from_utf8(config.call(&["status"]).stdout).unwrap();
        report.lines().filter(|line| line.contains("buckets owned by")).count() == 3
    })
    .await;
    let fourth = config.start().await;
    println!("rebalanced after a join: {:?}", wait_balanced(&[&first, &second, &third, &fourth]).await);
    second.signal("TERM");
    assert_eq!(second.exit_code().await, Some(0));
    println!("rebalanced after a shutdown: {:?}", wait_balanced(&[&first, &third, &fourth]).await);
    // On a slow machine, a relay may lose its short lease.
    let duplicates = consumer.duplicates();
    let lost = lost_leases(&[&first, &second, &third, &fourth]);
    assert!(duplicates <= lost * WINDOW, "joining and leaving caused {duplicates} duplicates");

    consumer.wait_for(consumer.count() + 100).await;
    first.pause();
    let lost_by_first = first.lost_leases();
    first.kill9().await;
    println!("rebalanced after a kill: {:?}", wait_balanced(&[&third, &fourth]).await);
    writers.stop().await;
    let duplicates = assert_drained(&db, &consumer).await;
    let lost = lost_by_first + lost_leases(&[&second, &third, &fourth]);
    assert!(duplicates <= (1 + lost) * WINDOW, "{duplicates} duplicates after one crash and {lost} lost leases");
    assert_eq!((third.stop().await, fourth.stop().await), (Some(0), Some(0)));
    assert_eq!(db.number("SELECT count(owner) FROM outbox.buckets").await, 0);
    assert!(lost > 0 || db.count("relays").await == 0);
}

/// A crashed relay's buckets are unserved until its lease expires, so a relay in a crash loop must not receive any. A
/// relay that stays up does get its share.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn crash_looping_relay_receives_no_buckets() {
    let db = Database::shared("dying");
    let config = RelayConfig::new(&db.url());
    let config = config.with("route.0.stdout", "{}");
    let healthy = config.start().await;
    healthy.wait_owner().await;
    // A relay becomes eligible for buckets, and sets `shares_until`, after running for a third of its lease period.
    let shares = "SELECT count(*) FROM outbox.relays WHERE shares_until IS NOT NULL";
    until("the relay is eligible for a share", || async { db.number(shares).await == 1 }).await;
    // Detect a join by the newest start time. The row count may not grow, because a joining relay also removes the
    // rows of long-expired relays.
    let newest = "SELECT coalesce((extract(epoch FROM max(started_at)) * 1000000)::bigint, 0) FROM outbox.relays";
    for dead in 1..=12 {
        let before = db.number(newest).await;
        // With this lease, the relay is killed before it is eligible, however slow the machine is.
        let crashing = config.clone().with("relay.lease", "1h").start().await;
        until("the new relay has joined", || async { db.number(newest).await > before }).await;
        assert_eq!(healthy.buckets().await, 64, "after {dead}");
        crashing.kill9().await;
    }
    let stable = config.start().await;
    println!("rebalanced with a stable relay: {:?}", wait_balanced(&[&healthy, &stable]).await);
    assert_eq!(healthy.logged("this relay owns a share of the route"), 1);
    assert_eq!((healthy.stop().await, stable.stop().await), (Some(0), Some(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_relay_resumes_without_losing_or_reordering_events() {
    let rounds = if is_full() { 20 } else { 1 };
    let url = broker();
    let db = Database::shared("frozen");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let config = config.with_rabbitmq(&url, &queue.name).with("relay.window", &WINDOW.to_string());
    let config = config.with("relay.lease", "5s");
    load::prepare(&db).await;
    let (frozen, other) = (config.start().await, config.start().await);
    wait_balanced(&[&frozen, &other]).await;
    let writers = Background::start(&db.url(), if is_full() { 4 } else { 2 });
    for round in 1..=rounds {
        consumer.wait_for(consumer.count() + 100).await;
        frozen.signal("STOP");
        let stopped = Instant::now();
        until("the other relay has taken over", || async { other.buckets().await == 64 }).await;
        println!("round {round}: taken over after {:?}", stopped.elapsed());
        if is_full() {
            // Outlast the broker's confirm timeout too.
            pass(seconds(12).saturating_sub(stopped.elapsed())).await;
        }
        frozen.signal("CONT");
        wait_balanced(&[&frozen, &other]).await;
        until("the relay logs its lost lease", async || frozen.lost_leases() >= round).await;
        let duplicates = consumer.duplicates();
        assert!(duplicates <= lost_leases(&[&frozen, &other]) * WINDOW, "round {round}: {duplicates} duplicates");
    }
    writers.stop().await;
    let duplicates = assert_drained(&db, &consumer).await;
    assert!(duplicates <= lost_leases(&[&frozen, &other]) * WINDOW, "{duplicates} duplicates");
    assert_eq!((frozen.stop().await, other.stop().await), (Some(0), Some(0)));
}

/// A crashed relay's buckets hold a large backlog (100,000 events with `--full`). The next owner must start publishing
/// before it has read more events than its queue can hold.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn relay_that_takes_over_buckets_starts_publishing_before_it_has_read_their_whole_backlog() {
    let url = broker();
    let db = Database::shared("taken_backlog");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    load::prepare(&db).await;
    let config = config.with("relay.lease", "60s").with_rabbitmq(&url, &queue.name);
    let stalled = config.start().await;
    until("the first relay owns all buckets", || async { stalled.buckets().await == 64 }).await;
    let healthy = config.with("log.level", "debug").start().await;
    // A new relay gets a share only after a third of its lease.
    wait_balanced(&[&stalled, &healthy]).await;
    // A relay that runs but cannot deliver would yield its buckets before they have a backlog.
    stalled.pause();
    // The first relay keeps its lease while it is frozen. Crash detection ends it after the kill.
    db.psql(
        "UPDATE outbox.relays SET lease_end = now() + interval '1 day', shares_until = now() + interval '1 day'
          WHERE started_at = (SELECT min(started_at) FROM outbox.relays)",
    );
    let events = if is_full() { 200_000 } else { 40_000 };
    load::fill(&db, events, 5_000).await;
    let stalled_backlog = "SELECT count(*) FROM outbox.events e JOIN outbox.buckets b USING (bucket)
                      JOIN outbox.relays r ON r.id = b.owner WHERE r.started_at = (SELECT min(started_at) FROM outbox.relays)";
    until("the other half is delivered", || async { db.count("events").await == db.number(stalled_backlog).await })
        .await;
    let waiting = db.count("events").await;
    assert!(waiting > events / 5 * 2 && waiting < events / 5 * 3, "{waiting}");
    let before = healthy.log().len();
    stalled.kill9().await;
    until("the backlog is taken over", async || db.count("events").await < waiting).await;
    let lines = healthy.log();
    let since = lines[before..].iter().skip_while(|line| line["message"] != "this relay owns the route");
    let reads = since.take_while(|line| line["message"] != "published").filter(|line| line["message"] == "read");
    let read: u64 = reads.map(|line| line["events"].as_u64().unwrap()).sum();
    println!("{waiting} events taken over, {read} of them read before the first was confirmed");
    // The events read before the first publish must fit in the relay's queue, which holds 10,000 by default.
    assert!((1..=10_000).contains(&read), "{read}");
    assert_eq!(assert_drained(&db, &consumer).await, 0);
    assert_eq!(healthy.stop().await, Some(0));
}
