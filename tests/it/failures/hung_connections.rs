//! Network blackholes, in which connections are neither refused nor reset but never respond.

use std::time::Duration;

use outbox_testkit::proxy::{FaultProxy, Mode};
use tokio::time::Instant;

use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::load::{self, Background};
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;

const WINDOW: usize = 200;

/// Blackholes the broker, the database and, with `--full`, both. `/livez` must report the relay as live meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn hung_broker_and_database_calls_time_out() {
    let url = broker();
    let db = Database::shared("silence");
    let to_database = FaultProxy::start(db.authority()).await.unwrap();
    let to_broker = FaultProxy::start(authority(&url)).await.unwrap();
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let config = RelayConfig::new(&to_database.url_for(&db.url()));
    let config = config.with_rabbitmq(&to_broker.url_for(&url), &queue.name);
    load::prepare(&db).await;
    let relay = config.with_short_lease().with("relay.window", &WINDOW.to_string()).start().await;
    relay.wait_owner().await;
    let writers = Background::start(&db.url(), 2);

    let silences: [(&str, &[&FaultProxy], &[&str]); 3] = [
        ("the broker", &[&to_broker], &["destination: "]),
        ("the database", &[&to_database], &["database: "]),
        ("both", &[&to_broker, &to_database], &["destination: ", "database: "]),
    ];
    for (target, silent, reasons) in silences.into_iter().take(if is_full() { 3 } else { 2 }) {
        consumer.wait_for(consumer.count() + 50).await;
        for proxy in silent {
            proxy.set_mode(Mode::Blackhole);
        }
        let begun = Instant::now();
        until("the relay reports why it is not ready", || async {
            let reason = relay.reason().await;
            reasons.iter().any(|start| reason.starts_with(start))
        })
        .await;
        let reported = begun.elapsed();
        // The relay abandons the hung connections and opens new ones, which also hang. It does not contact the
        // broker while the database is unreachable, because it has no lease.
        let tried = silent.last().expect("at least one proxy is blackholed");
        let before = tried.accepted();
        until("another connection is tried", || std::future::ready(tried.accepted() > before)).await;
        assert_eq!(relay.probe("/livez").await.0, 200);
        for proxy in silent {
            proxy.set_mode(Mode::Pass);
        }
        let passes = Instant::now();
        consumer.wait_for(consumer.count() + 50).await;
        println!(
            "{target}: reported after {reported:?}, delivery resumed {:?} after the blackhole ended",
            passes.elapsed()
        );
        until("the relay is ready", || async { relay.reason().await.is_empty() }).await;
    }
    writers.stop().await;
    let history = load::history(&db).await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert!(relay.is_alive());
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    let lost_leases = relay.lost_leases();
    relay.assert_short_log(40 + 5 * lost_leases);
    assert_eq!(relay.stop().await, Some(0));
    until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    let verdict = history.judge(consumer.events());
    println!("{verdict}");
    // Allow six times `WINDOW` duplicates: in each of the three blackholes, two timeouts can each make the relay
    // resend all events in flight. So can each loss of the short lease.
    assert_eq!((verdict.lost, verdict.order_violations), (0, 0), "{verdict}");
    assert!(verdict.duplicates <= (6 + lost_leases) * WINDOW, "{verdict}");
}

/// While the listener connection is half-open, fallback polling delivers events until the connection is replaced.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn half_open_listener_connection_is_replaced() {
    let length = if is_full() { 600 } else { 0 };
    let db = Database::shared("half_dead");
    let listener_proxy = FaultProxy::start(db.authority()).await.unwrap();
    let config = RelayConfig::new(&db.url());
    let config = config.with("route.0.stdout", "{}").with("relay.poll_interval", "2s");
    let relay = config.with("database.listen_url", &listener_proxy.url_for(&db.url())).start().await;
    let doorbell_locks =
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND granted
                   AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    load::prepare(&db).await;
    until("the relay sleeps", || async { db.number(doorbell_locks).await == 1 }).await;
    let up = async |value: &str| {
        let metrics = relay.scrape().await;
        metrics.lines().any(|line| line.starts_with("outbox_listener_up{") && line.ends_with(value))
    };
    until("the metrics report the listener as up", async || up(" 1").await).await;
    let connections = listener_proxy.accepted();
    listener_proxy.set_mode(Mode::Blackhole);
    let begun = Instant::now();
    let mut conn = db.connect().await;
    while listener_proxy.accepted() == connections || begun.elapsed() < seconds(length) {
        load::commit(&mut conn, "one").await;
        until("the event is delivered", || async { db.count("events").await == 0 }).await;
        pass(Duration::from_millis(fastrand::u64(0..1_000))).await;
    }
    until("the metrics report the listener as down", async || up(" 0").await).await;
    listener_proxy.set_mode(Mode::Pass);
    until("the listener reconnects", || async { db.number(doorbell_locks).await == 1 }).await;
    until("the metrics report the listener as up", async || up(" 1").await).await;
    relay.assert_short_log(20);
    assert_eq!(relay.stop().await, Some(0));
}
