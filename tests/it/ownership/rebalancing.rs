//! Several relays share a route: who joins, leaves, dies, or stands still.

use std::time::{Duration, Instant};

use outbox_testkit::proxy::{FaultProxy, Mode};

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, seconds, until, within};
use crate::fixtures::load::{self, Background};
use crate::fixtures::queue::{Consumer, Queue, broker};
use crate::fixtures::relay::{Relay, RelayConfig};

const WINDOW: usize = 200;

/// Waits until each of these has its share and none is left over. How long that took.
async fn shared(relays: &[&Relay], limit: Duration) -> Duration {
    let (began, count) = (Instant::now(), relays.len() as u64);
    until(limit, "each relay has its share", || async {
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

/// Waits until all is delivered and gone.
async fn finished(db: &Database, consumer: &Consumer, copies: usize) {
    until(seconds(60), "the outbox is empty", || async { db.count("events").await == 0 }).await;
    let history = load::history(db).await;
    until(seconds(30), "everything was consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    let verdict = history.judge(consumer.events());
    println!("{verdict}");
    assert!(verdict.holds() && verdict.duplicates <= copies, "{verdict}");
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0), "nothing is charged");
}

#[tokio::test(flavor = "multi_thread")]
async fn relays_that_join_leave_and_die_share_a_route() {
    let Some(url) = broker() else { return };
    let Some(db) = Database::shared("shares").await else { return };
    let Some(config) = RelayConfig::new(&db.url()) else { return };
    within(seconds(200), async {
        let queue = Queue::declared(&url).await;
        let consumer = queue.consume().await;
        let config = config.with_rabbitmq(&url, &queue.name).with("relay.window", &WINDOW.to_string());
        let config = config.with("relay.lease", "6s");
        load::prepare(&db).await;
        let writers = Background::start(&db.url(), 3);
        let first = config.start().await;
        first.wait_owner(seconds(20)).await;
        let (second, third) = (config.start().await, config.start().await);
        println!("three relays: {:?}", shared(&[&first, &second, &third], seconds(30)).await);
        let report = config.call(&["status"]);
        let report = String::from_utf8(report.stdout).unwrap();
        assert_eq!(report.lines().filter(|line| line.contains("buckets owned by")).count(), 3, "{report}");
        let fourth = config.start().await;
        println!("one joined: {:?}", shared(&[&first, &second, &third, &fourth], seconds(30)).await);
        assert_eq!(second.stop().await, Some(0));
        println!("one left: {:?}", shared(&[&first, &third, &fourth], seconds(30)).await);
        let history = load::history(&db).await;
        assert_eq!(history.judge(consumer.events()).duplicates, 0, "who joins or leaves makes no copies");
        consumer.wait_for(consumer.count() + 100, seconds(20)).await;
        first.kill9().await;
        println!("one died: {:?}", shared(&[&third, &fourth], seconds(60)).await);
        writers.stop().await;
        finished(&db, &consumer, WINDOW).await;
        assert_eq!((third.stop().await, fourth.stop().await), (Some(0), Some(0)));
        assert_eq!(db.number("SELECT count(owner) FROM outbox.buckets").await, 0);
        assert_eq!(db.count("relays").await, 0);
    })
    .await;
}

/// What a dead relay owned nobody works on until its lease ends: so one that is started and dies again and again must get
/// nothing. One that lives gets its share.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; runs with --full"]
async fn a_relay_that_dies_again_and_again_takes_nothing_from_the_others() {
    let Some(db) = Database::shared("dying").await else { return };
    let Some(config) = RelayConfig::new(&db.url()) else { return };
    within(seconds(100), async {
        let config = config.with("route.0.stdout", "{}").with("relay.lease", "15s");
        let healthy = config.start().await;
        healthy.wait_owner(seconds(20)).await;
        // Nobody counts before it has lived for a third of its lease.
        let shares = "SELECT count(*) FROM outbox.relays WHERE shares_until IS NOT NULL";
        until(seconds(15), "it counts", || async { db.number(shares).await == 1 }).await;
        // Not their number: whoever joins removes those that died long enough ago.
        let newest = "SELECT coalesce((extract(epoch FROM max(started_at)) * 1000000)::bigint, 0) FROM outbox.relays";
        for dead in 1..=12 {
            let before = db.number(newest).await;
            let dies = config.start().await;
            until(seconds(30), "it has joined", || async { db.number(newest).await > before }).await;
            assert_eq!(healthy.buckets().await, 64, "after {dead}");
            dies.kill9().await;
        }
        let lives = config.start().await;
        println!("one lived: {:?}", shared(&[&healthy, &lives], seconds(20)).await);
        assert_eq!(healthy.logged("this relay owns a share of the route"), 1);
        assert_eq!((healthy.stop().await, lives.stop().await), (Some(0), Some(0)));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_stood_still_changes_nothing_when_it_goes_on() {
    let rounds = if is_full() { 20 } else { 1 };
    let Some(url) = broker() else { return };
    let Some(db) = Database::shared("frozen").await else { return };
    let Some(config) = RelayConfig::new(&db.url()) else { return };
    within(seconds(60 + 25 * rounds), async {
        let queue = Queue::declared(&url).await;
        let consumer = queue.consume().await;
        let config = config.with_rabbitmq(&url, &queue.name).with("relay.window", &WINDOW.to_string());
        let config = config.with("relay.lease", "5s");
        load::prepare(&db).await;
        let (frozen, other) = (config.start().await, config.start().await);
        shared(&[&frozen, &other], seconds(20)).await;
        let writers = Background::start(&db.url(), 4);
        let mut copies = 0;
        for round in 1..=rounds {
            consumer.wait_for(consumer.count() + 200, seconds(20)).await;
            frozen.signal("STOP");
            let stopped = Instant::now();
            until(seconds(30), "the other has taken over", || async { other.buckets().await == 64 }).await;
            println!("round {round}: taken over after {:?}", stopped.elapsed());
            until(seconds(30), "it has stood still", || std::future::ready(stopped.elapsed() > seconds(12))).await;
            frozen.signal("CONT");
            shared(&[&frozen, &other], seconds(20)).await;
            let so_far = consumer.copies();
            assert!(so_far - copies <= WINDOW, "round {round}: {} copies", so_far - copies);
            copies = so_far;
        }
        writers.stop().await;
        finished(&db, &consumer, copies).await;
        assert!(frozen.logged("lost the route lease") >= usize::try_from(rounds).unwrap());
        assert_eq!((frozen.stop().await, other.stop().await), (Some(0), Some(0)));
    })
    .await;
}

/// The buckets of a relay that died hold very many events (a hundred thousand with `--full`): the next owner begins with
/// the first of them before it has read more than it holds in memory.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; runs with --full"]
async fn a_backlog_that_is_taken_over_is_begun_before_it_is_read() {
    let Some(url) = broker() else { return };
    let Some(db) = Database::shared("taken_backlog").await else { return };
    let Some(config) = RelayConfig::new(&db.url()) else { return };
    within(seconds(150), async {
        let queue = Queue::declared(&url).await;
        let consumer = queue.consume().await;
        let (_, rest) = url.split_once('@').unwrap();
        let proxy = FaultProxy::start(rest.split('/').next().unwrap()).await.unwrap();
        proxy.set_mode(Mode::Refuse);
        load::prepare(&db).await;
        // The backlog keeps the database busy, and neither relay may lose its lease before the kill.
        let config = config.with("relay.lease", "10s");
        // One that can't reach the broker, and one that can.
        let lame = config.clone().with_rabbitmq(&proxy.url_for(&url), &queue.name).start().await;
        until(seconds(20), "it owns all", || async { lame.buckets().await == 64 }).await;
        let well = config.with_rabbitmq(&url, &queue.name).with("log.level", "debug").start().await;
        shared(&[&lame, &well], seconds(20)).await;
        let events = if is_full() { 200_000 } else { 40_000 };
        load::fill(&db, events, 5_000).await;
        let lame_owner = "SELECT count(*) FROM outbox.events e JOIN outbox.buckets b USING (bucket)
                          JOIN outbox.relays r ON r.id = b.owner WHERE r.started_at = (SELECT min(started_at) FROM outbox.relays)";
        until(seconds(60), "the other half is delivered", || async {
            db.count("events").await == db.number(lame_owner).await
        })
        .await;
        let waiting = db.count("events").await;
        assert!(waiting > events / 5 * 2, "{waiting}");
        let before = well.log().len();
        lame.kill9().await;
        until(seconds(60), "the backlog is taken over", async || db.count("events").await < waiting).await;
        let lines = well.log();
        let since = lines[before..].iter().skip_while(|line| line["message"] != "this relay owns the route");
        let reads = since.take_while(|line| line["message"] != "published").filter(|line| line["message"] == "read");
        let read: u64 = reads.map(|line| line["events"].as_u64().unwrap()).sum();
        println!("{waiting} events taken over, {read} of them read before the first was confirmed");
        // The default of `queue_events`.
        assert!((1..=10_000).contains(&read), "{read}");
        finished(&db, &consumer, 0).await;
        assert_eq!(well.stop().await, Some(0));
    })
    .await;
}
