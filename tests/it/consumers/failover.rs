//! The consumers' database goes back in time, while the broker still has the acknowledged messages.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::{Duration, SystemTime};

use outbox_core::{Envelope, NewEvent, Payload};
use outbox_fixtures::subscription::{Connected, Subscription};
use outbox_fixtures::tier::workload;
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::postgres::{Mode, Session};
use outbox_testkit::subscriber_suite::Subscription as _;
use tokio::process::{Child, Command};
use tokio::task::block_in_place;

use super::chaos::MISPLACED;
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::polling::until_rows;

const ACCOUNTS: i64 = 7;
const HANDLED: &str = "SELECT count(*) FROM ledger";
const RECEIVED: &str = "SELECT count(*) FROM inbox.processed_events";

/// Shows where missing events are, if the test fails.
const STATE: &str = "
    SELECT format('%s received, %s queued, %s handled, positions %s', (SELECT count(*) FROM inbox.processed_events),
                  (SELECT count(*) FROM consumer_ledger.all_events), (SELECT count(*) FROM ledger),
                  (SELECT json_agg(p) FROM consumer_ledger.positions AS p))";

struct Producer {
    broker: Connected,
    sent: AtomicI64,
    /// Continuous traffic pauses at this count, so that a slow machine does not build up a backlog.
    allowed: AtomicI64,
}

impl Producer {
    /// Allows enough traffic for the next stage of the scenario.
    fn allow_more(&self) {
        self.allowed.store(self.sent.load(SeqCst) + workload(50, 50, 100_000), SeqCst);
    }

    /// Gives each account its next version.
    async fn send_round(&self) {
        let version = self.sent.fetch_add(ACCOUNTS, SeqCst) / ACCOUNTS + 1;
        let event = |account: i64| {
            let payload = Payload::raw_json(format!(r#"{{"account": {account}, "version": {version}}}"#));
            let event = NewEvent::new("account", account.to_string(), "changed", payload);
            Envelope::new(version, uuid::Uuid::now_v7().into(), event).with_created_at(SystemTime::now())
        };
        self.broker.publish(&(0..ACCOUNTS).map(event).collect::<Vec<_>>()).await;
    }

    async fn expect_exact_ledger(&self, db: &Database) {
        let sent = self.sent.load(SeqCst);
        let mut session = Session::new(&db.url());
        let mut last = String::new();
        until("every event is handled", async || {
            let state = block_in_place(|| session.query(STATE)).unwrap();
            if state != last {
                println!("{sent} sent, {state}");
            }
            last = state;
            db.number(HANDLED).await >= sent
        })
        .await;
        assert_eq!((db.number(HANDLED).await, db.number(MISPLACED).await), (sent, 0));
        assert_eq!(db.number("SELECT count(gap_from) FROM consumer_ledger.positions").await, 0);
    }
}

fn start_consumers(database_url: &str, Subscription { broker, url, name }: &Subscription, mode: &str) -> [Child; 2] {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ledger"));
    command.args([database_url, broker, url, name, mode]).kill_on_drop(true);
    [command.spawn().unwrap(), command.spawn().unwrap()]
}

async fn ledger_is_exact(broker: &str, mode: &str) {
    let subscription = Subscription::provision(broker).await;
    let broker = Connected(subscription.clone(), subscription.publisher());
    let producer = Producer { broker, sent: 0.into(), allowed: 0.into() };
    let mut db = Database::own().await;
    db.psql("CREATE TABLE ledger (place bigserial, account int, version int)");
    let primary = db.authority();
    let replication = FaultProxy::start(&primary).await.unwrap();
    let standby = block_in_place(|| db.server().start_standby(&replication.addr().to_string()).unwrap());
    let url = db.url().replace(&primary, &format!("{primary},127.0.0.1:{}", standby.port()));
    let consumers = start_consumers(&url, &subscription, mode);

    // A lagging standby is promoted under traffic.
    let stage = workload(20, 20, 50);
    let is_done = AtomicBool::new(false);
    let produce = async {
        while !is_done.load(SeqCst) {
            if producer.sent.load(SeqCst) < producer.allowed.load(SeqCst) {
                producer.send_round().await;
            }
            pass(Duration::from_millis(50)).await;
        }
    };
    let fail_over = async {
        producer.allow_more();
        until("events are handled", async || db.number(HANDLED).await >= stage).await;
        until_rows(&standby.url(), "SELECT count(*) > 0 FROM ledger", "t").await;
        replication.hold_replies();
        let replicated = db.number(RECEIVED).await;
        producer.allow_more();
        until("the standby is behind", async || db.number(HANDLED).await > replicated + stage).await;
        let lost =
            db.number(RECEIVED).await - block_in_place(|| standby.psql(RECEIVED)).unwrap().parse::<i64>().unwrap();
        assert!(lost > 0);
        producer.allow_more();
        block_in_place(|| db.server().stop(Mode::Immediate)).unwrap();
        replication.cut();
        block_in_place(|| standby.promote()).unwrap();
        drop(db.replace_server(standby));
        producer.allow_more();
        let target = producer.sent.load(SeqCst) + stage;
        until("the lost events and new ones are handled", async || db.number(HANDLED).await >= target).await;
        is_done.store(true, SeqCst);
    };
    tokio::join!(produce, fail_over);
    producer.expect_exact_ledger(&db).await;

    // A backup is restored, and no later message arrives to reveal that.
    let promoted = db.authority();
    replication.set_upstream(&promoted);
    replication.release_replies();
    let mut backup = block_in_place(|| db.server().start_standby(&replication.addr().to_string()).unwrap());
    block_in_place(|| backup.stop(Mode::Fast)).unwrap();
    for _ in 0..3 {
        producer.send_round().await;
    }
    producer.expect_exact_ledger(&db).await;
    for mut consumer in consumers {
        consumer.kill().await.unwrap();
    }
    block_in_place(|| {
        db.server().stop(Mode::Immediate).unwrap();
        backup.start_again().unwrap();
        backup.promote().unwrap();
    });
    drop(db.replace_server(backup));
    assert_eq!(db.number(HANDLED).await, producer.sent.load(SeqCst) - 3 * ACCOUNTS);
    let _consumers = start_consumers(&db.url(), &subscription, mode);
    producer.expect_exact_ledger(&db).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_kafka() {
    Box::pin(ledger_is_exact("kafka", "single")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ledger_is_exact_on_nats() {
    Box::pin(ledger_is_exact("nats", "single")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_redis() {
    Box::pin(ledger_is_exact("redis", "single")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ledger_is_exact_on_redis_with_groups() {
    Box::pin(ledger_is_exact("redis", "groups")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_on_nats_with_a_batch_handler() {
    Box::pin(ledger_is_exact("nats", "batch")).await;
}
