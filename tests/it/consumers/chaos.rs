//! From a producer's commit to a handler's: relays, consumers and their broker connections are killed.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use outbox_fixtures::subscription::Subscription;
use outbox_fixtures::tier::workload;
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::postgres::{Mode, Pooler};
use outbox_testkit::services::require;
use tokio::process::Command;
use tokio::time::Instant;

use crate::fixtures::database::{Database, authority, run};
use crate::fixtures::deadline::{pass, seconds, until};
use crate::fixtures::relay::RelayConfig;

const SEED: u64 = 40;

/// Gives a random third of the accounts their next version, and enqueues an event for each.
pub(super) const CHANGE: &str =
    "WITH changed AS (UPDATE accounts SET version = version + 1 WHERE random() < 0.3 RETURNING *)
    SELECT outbox.enqueue('account', account::text, 'changed', to_json(changed)) FROM changed";

/// Counts ledger rows whose version is not their position among their account's rows.
pub(super) const MISPLACED: &str =
    "SELECT count(*) FROM (SELECT version, row_number() OVER (PARTITION BY account ORDER BY place) AS n
                                                FROM ledger) AS placed WHERE version <> n";

/// How the consumers reach their database.
#[derive(PartialEq)]
enum Access {
    Direct,
    Pooler,
    /// A primary that crashes, and its synchronous standby.
    Failover,
}

/// Adds the route to the subscription's destination.
pub(super) fn publishing_to(config: RelayConfig, Subscription { broker, url, name }: &Subscription) -> RelayConfig {
    match broker.as_str() {
        "rabbitmq" => config.with_rabbitmq(url, name),
        "nats" => config
            .with("route.0.nats.url", url)
            .with("route.0.nats.topic", &outbox_fixtures::nats::topic_template(name)),
        "redis" => config.with("route.0.redis.url", url).with("route.0.redis.stream", name),
        _ => config.with("route.0.kafka.brokers", authority(url)).with("route.0.kafka.topic", name),
    }
    .with_short_lease()
}

async fn ledger_is_exact(broker: &str, access: Access, mode: &str) {
    let direct = Subscription::provision(broker).await;
    let source = Database::shared("chaos_source");
    let mut sink = if access == Access::Direct { Database::shared("chaos_sink") } else { Database::own().await };
    let (primary, mut sink_url) = (sink.authority(), sink.url());
    let pooler = (access == Access::Pooler).then(|| require("pgbouncer", Pooler::start(&primary, &|_| {})));
    let mut standby = (access == Access::Failover).then(|| sink.server().start_standby(&primary).unwrap());
    if let Some(pooler) = &pooler {
        sink_url = pooler.url_of("postgres");
    }
    if let Some(standby) = &standby {
        sink.psql("ALTER SYSTEM SET synchronous_standby_names = '*'");
        sink.psql("SELECT pg_reload_conf()");
        sink_url = sink_url.replace(&primary, &format!("{primary},127.0.0.1:{}", standby.port()));
    }
    let config = RelayConfig::new(&source.url());
    source.psql("CREATE TABLE accounts AS SELECT generate_series(1, 12) AS account, 0 AS version");
    sink.psql("CREATE TABLE ledger (place bigserial, account int, version int)");
    let proxy = FaultProxy::start(authority(&direct.url)).await.unwrap();
    let subscription = Subscription { url: proxy.url_for(&direct.url), ..direct };
    let config = publishing_to(config, &subscription);
    let Subscription { url, name, .. } = subscription;
    let consumer = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ledger"));
        command.args([&sink_url, broker, &url, &name, mode]).kill_on_drop(true).spawn().unwrap()
    };
    let (mut consumers, mut relays) =
        (vec![consumer(), consumer()], vec![config.start_with(&[]).await, config.start_with(&[]).await]);
    let is_done = AtomicBool::new(false);
    let produce = async {
        let (mut conn, mut rng) = (source.connect().await, fastrand::Rng::with_seed(SEED));
        while !is_done.load(SeqCst) {
            run(&mut conn, &format!("BEGIN; {CHANGE}; {}", if rng.u8(..10) == 0 { "ROLLBACK" } else { "COMMIT" }))
                .await;
            pass(Duration::from_millis(workload(150, 150, 30))).await;
        }
    };
    let faults = async {
        until("events are handled", async || sink.number("SELECT count(*) FROM ledger").await > 0).await;

        let end = Instant::now() + seconds(workload(0, 0, 90));
        let mut rng = fastrand::Rng::with_seed(SEED);
        for step in (0..).take_while(|step| *step < 6 || Instant::now() < end) {
            pass(Duration::from_millis(rng.u64(workload(300..1_000, 300..1_000, 500..2_000)))).await;
            if let Some(standby) = standby.take_if(|_| step == 5) {
                let handled = "SELECT count(*) FROM ledger";
                sink.server().stop(Mode::Immediate).unwrap();
                standby.promote().unwrap();
                drop(sink.replace_server(standby));
                let before = sink.number(handled).await;
                until("the same consumers resume", async || sink.number(handled).await > before).await;
            }
            match step % 3 {
                0 => proxy.cut(),
                1 => {
                    consumers.remove(0).kill().await.unwrap();
                    consumers.push(consumer());
                }
                _ => {
                    relays.remove(0).kill9().await;
                    relays.push(config.start_with(&[]).await);
                }
            }
        }
        is_done.store(true, SeqCst);
    };
    tokio::join!(produce, faults);
    let committed = source.number("SELECT sum(version)::bigint FROM accounts").await;
    let handled = "SELECT count(*) FROM ledger";
    until("every event is handled", async || sink.number(handled).await >= committed).await;
    until("the outbox is empty", async || source.count("events").await == 0).await;
    println!("{broker}: {committed} events");
    assert_eq!((sink.number(handled).await, sink.number(MISPLACED).await), (committed, 0));
    assert_eq!(sink.number("SELECT count(*) FROM consumer_ledger.all_events").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn ledger_is_exact_on_rabbitmq() {
    Box::pin(ledger_is_exact("rabbitmq", Access::Direct, "single")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_nats() {
    Box::pin(ledger_is_exact("nats", Access::Direct, "single")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_redis() {
    Box::pin(ledger_is_exact("redis", Access::Direct, "single")).await;
}

/// Kafka clients use the proxy only to bootstrap, so here only the processes fail.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_kafka() {
    Box::pin(ledger_is_exact("kafka", Access::Direct, "single")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_nats_behind_a_pooler() {
    Box::pin(ledger_is_exact("nats", Access::Pooler, "single")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_nats_through_a_database_failover() {
    Box::pin(ledger_is_exact("nats", Access::Failover, "single")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_nats_with_groups() {
    Box::pin(ledger_is_exact("nats", Access::Direct, "groups")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ledger_is_exact_on_nats_with_a_batch_handler_behind_a_pooler() {
    Box::pin(ledger_is_exact("nats", Access::Pooler, "batch")).await;
}
