//! From a producer's commit to the Python handler's, while processes are killed and replaced.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use outbox_fixtures::subscription::Subscription;
use outbox_fixtures::tier::workload;
use outbox_testkit::proxy::FaultProxy;
use tokio::time::Instant;

use super::{Handler, Language, TABLES, source};
use crate::consumers::chaos::{MISPLACED, publishing_to};
use crate::fixtures::database::{Database, authority, run};
use crate::fixtures::deadline::{pass, seconds, until};
use crate::fixtures::relay::RelayConfig;

const SEED: u64 = 73;

/// The handler records only a number, so that holds both the account and its version.
const CHANGE: &str = "WITH changed AS (UPDATE accounts SET version = version + 1 WHERE random() < 0.3 RETURNING *)
    SELECT outbox.enqueue('account', account::text, 'order.placed', json_build_object('order', account * 1000000 + version))
      FROM changed";
const LEDGER: &str =
    "CREATE VIEW ledger AS SELECT place, order_id / 1000000 AS account, order_id % 1000000 AS version FROM invoices;
     ALTER TABLE invoices ADD CONSTRAINT injected_failure CHECK (random() > 0.02)";

#[derive(Debug, Clone, Copy)]
enum Fault {
    CutBroker,
    KillReplica,
    KillHandler,
    KillProducerRelay,
    /// Replaces each replica after its successor has started.
    RollingDeploy,
}

const FAULTS: [Fault; 5] =
    [Fault::KillReplica, Fault::CutBroker, Fault::KillHandler, Fault::RollingDeploy, Fault::KillProducerRelay];

async fn ledger_is_exact(broker: &str) {
    let direct = Subscription::provision(broker).await;
    let (producer, sink) = (Database::shared("source_producer"), Database::shared("source_sink"));
    producer.psql("CREATE TABLE accounts AS SELECT generate_series(1, 12) AS account, 0 AS version");
    sink.psql(&format!("{TABLES}; {LEDGER}"));
    let proxy = FaultProxy::start(authority(&direct.url)).await.unwrap();
    let subscription = Subscription { url: proxy.url_for(&direct.url), ..direct };
    let publishing = publishing_to(RelayConfig::new(&producer.url()), &subscription);
    let handler = Handler::new(Language::Python);
    let receiving = handler.route(source(&sink, &subscription)).with_short_lease().with("relay.retry_initial", "20ms");

    let mut process = handler.start(&sink.url());
    let mut relays = vec![publishing.start_with(&[]).await];
    let mut replicas = vec![receiving.start_with(&[]).await, receiving.start_with(&[]).await];
    let handled = "SELECT count(*) FROM ledger";
    let is_done = AtomicBool::new(false);
    let produce = async {
        let mut conn = producer.connect().await;
        while !is_done.load(SeqCst) {
            run(&mut conn, CHANGE).await;
            pass(Duration::from_millis(workload(400, 400, 60))).await;
        }
    };
    let faults = async {
        let (end, mut rng) = (Instant::now() + seconds(workload(0, 0, 90)), fastrand::Rng::with_seed(SEED));
        for (step, fault) in FAULTS.into_iter().cycle().enumerate() {
            if step >= FAULTS.len() && Instant::now() >= end {
                break;
            }
            // Each fault then hits events on their way.
            let before = sink.number(handled).await;
            until("events are handled", async || sink.number(handled).await > before).await;
            pass(Duration::from_millis(rng.u64(100..1_000))).await;
            match fault {
                Fault::CutBroker => proxy.cut(),
                Fault::KillReplica => {
                    replicas.remove(0).kill9().await;
                    replicas.push(receiving.start_with(&[]).await);
                }
                Fault::KillHandler => {
                    process.kill().await.unwrap();
                    process = handler.start(&sink.url());
                }
                Fault::KillProducerRelay => {
                    relays.remove(0).kill9().await;
                    relays.push(publishing.start_with(&[]).await);
                }
                Fault::RollingDeploy => {
                    for _ in 0..replicas.len() {
                        replicas.push(receiving.start_with(&[]).await);
                        assert_eq!(replicas.remove(0).stop().await, Some(0));
                    }
                }
            }
        }
        is_done.store(true, SeqCst);
    };
    tokio::join!(produce, faults);
    let committed = producer.number("SELECT sum(version)::bigint FROM accounts").await;
    until("every event is handled", async || sink.number(handled).await >= committed).await;
    let queued = "SELECT count(*) FROM consumer_billing.all_events";
    until("the queue is empty", async || sink.number(queued).await == 0).await;
    println!("{broker}: {committed} events");
    assert_eq!((sink.number(handled).await, sink.number(MISPLACED).await), (committed, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn python_ledger_is_exact_on_rabbitmq() {
    Box::pin(ledger_is_exact("rabbitmq")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn python_ledger_is_exact_on_nats() {
    Box::pin(ledger_is_exact("nats")).await;
}

/// Kafka clients use the proxy only to bootstrap, so here only the processes fail.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn python_ledger_is_exact_on_kafka() {
    Box::pin(ledger_is_exact("kafka")).await;
}
