//! Follows `docs/brokers/moving.md` under continuous writes, with the page's configurations and query.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use outbox_fixtures::subscription::Subscription;
use outbox_testkit::kafka_gateway::Gateway;
use outbox_testkit::proxy::{FaultProxy, Mode};
use tokio::process::{Child, Command};

use super::chaos::{CHANGE, MISPLACED};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::{Database, authority, run};
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::pages::{below, blocks, page};
use crate::fixtures::relay::{Relay, RelayConfig};

/// The number of new events that each stage must see.
const STAGE: i64 = 60;

const COMMITTED: &str = "SELECT sum(version)::bigint FROM accounts";
const QUEUED: &str = "SELECT count(*) FROM outbox_queue_new.events";
const HANDLED: &str = "SELECT count(*) FROM ledger";

/// Opens another account, and returns the ID of its first event.
const MARKER: &str = "WITH opened AS (INSERT INTO accounts VALUES (0, 1) RETURNING *)
    SELECT outbox.enqueue('account', account::text, 'changed', to_json(opened)) FROM opened";

struct System {
    source: Database,
    sink: Database,
    rabbitmq: Subscription,
    kafka: Subscription,
    /// The relays reach Kafka through this proxy.
    to_kafka: FaultProxy,
    /// The producer pauses at this number of events. On a slow machine, the handler would otherwise never catch up.
    write_limit: AtomicI64,
}

impl System {
    /// Writes one of the page's configurations to `file`, with the test's brokers in place of the examples.
    fn configure(&self, config: &RelayConfig, toml: &str, file: &Path) -> RelayConfig {
        let toml = toml
            .replace("amqp://rabbitmq.example", &self.rabbitmq.url)
            .replace(r#"exchange = "orders""#, &format!(r#"exchange = "{}""#, self.rabbitmq.name))
            .replace("kafka.example:9092", &self.to_kafka.addr().to_string())
            .replace(r#"topic = "events""#, &format!(r#"topic = "{}""#, self.kafka.name));
        assert!(!toml.contains(".example"), "{toml}");
        fs::write(file, toml).unwrap();
        config.clone().with_short_lease().with_config_file(file)
    }

    fn consumer(&self, Subscription { broker, url, name }: &Subscription) -> Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ledger"));
        command.args([&self.sink.url(), broker, url, name, "single"]).kill_on_drop(true).spawn().unwrap()
    }

    /// Returns the number of events that ends a new stage. The producer may write more, so that the next step has load.
    async fn begin_stage(&self) -> i64 {
        let target = self.source.number(COMMITTED).await + STAGE;
        self.write_limit.store(target + 3 * STAGE, SeqCst);
        target
    }

    /// Waits until new events have been written and published.
    async fn wait_published(&self) {
        let target = self.begin_stage().await;
        until("new events are written", async || self.source.number(COMMITTED).await >= target).await;
        let last = self.source.number("SELECT coalesce(max(id), 0) FROM outbox.events").await;
        let pending = format!("SELECT count(*) FROM outbox.events WHERE id <= {last}");
        until("new events are published", async || self.source.number(&pending).await == 0).await;
    }

    /// Waits until the handler has caught up and handled new events.
    async fn wait_handled(&self) {
        let target = self.begin_stage().await;
        until("new events are handled", async || self.sink.number(HANDLED).await >= target).await;
    }

    /// Starts a relay, which stands by, and stops the old one.
    async fn replace(&self, old: Relay, config: &RelayConfig) -> Relay {
        let new = config.start_with(&[]).await;
        self.wait_published().await;
        assert_eq!(old.stop().await, Some(0));
        self.wait_published().await;
        new
    }

    /// Replaces a relay. The first replacement crashes, so the events return to the old configuration, which leaves
    /// gaps at the broker that only one of the configurations names.
    async fn roll_out(&self, old: Relay, from: &RelayConfig, to: &RelayConfig) -> Relay {
        let crashing = self.replace(old, to).await;
        let old = from.start_with(&[]).await;
        crashing.kill9().await;
        self.wait_published().await;
        self.replace(old, to).await
    }

    /// Cuts Kafka off. The handler, which reads from RabbitMQ, must keep receiving new events.
    async fn outlast_kafka(&self) {
        self.to_kafka.set_mode(Mode::Refuse);
        for _ in 0..3 {
            self.wait_handled().await;
        }
        assert!(self.source.number(QUEUED).await >= 2 * STAGE);
        self.to_kafka.set_mode(Mode::Pass);
    }

    /// Replaces a consumer, with both running for a while.
    async fn switch(&self, mut old: Child, to: &Subscription) -> Child {
        let new = self.consumer(to);
        self.wait_handled().await;
        old.kill().await.unwrap();
        self.wait_handled().await;
        new
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn ledger_is_exact_after_moving_from_rabbitmq_to_kafka() {
    let rabbitmq = Subscription::provision("rabbitmq").await;
    let kafka = Subscription::provision("kafka").await;
    let source = Database::shared("moving_source");
    let sink = Database::shared("moving_sink");
    let config = RelayConfig::new(&source.url());
    source.psql("CREATE TABLE accounts AS SELECT generate_series(1, 12) AS account, 0 AS version");
    sink.psql("CREATE TABLE ledger (place bigserial, account int, version int)");
    let to_kafka = FaultProxy::start(authority(&kafka.url)).await.unwrap();
    let gateway = Gateway::start(authority(&kafka.url), &to_kafka.addr().to_string()).await.unwrap();
    to_kafka.set_upstream(&gateway.address);
    let system = System { source, sink, rabbitmq, kafka, to_kafka, write_limit: AtomicI64::new(0) };
    let System { source, sink, rabbitmq, kafka, .. } = &system;

    let (page, directory) = (page("brokers/moving.md"), tempfile::tempdir().unwrap());
    let (_, before) = blocks(&page).next().unwrap();
    let [both] = below(&page, "## 1. Publish to both", "toml");
    let [received] = below(&page, "## 2. Wait for the consumers", "sql");
    let [after] = below(&page, "## 4. Publish only to Kafka", "toml");
    let [before, both, after] = [("before.toml", before), ("both.toml", both), ("after.toml", after)]
        .map(|(file, toml)| system.configure(&config, toml, &directory.path().join(file)));

    let is_done = AtomicBool::new(false);
    let produce = async {
        let mut conn = source.connect().await;
        while !is_done.load(SeqCst) {
            if source.number(COMMITTED).await < system.write_limit.load(SeqCst) {
                run(&mut conn, CHANGE).await;
            }
            pass(Duration::from_millis(30)).await;
        }
    };
    let follow_guide = Box::pin(async {
        let (relay, mut consumer) = (before.start_with(&[]).await, system.consumer(rabbitmq));
        system.wait_handled().await;

        // Step 1. The consumer is down, so it lacks the events that Kafka lacks until step 2 is complete.
        consumer.kill().await.unwrap();
        expect(call(&both, "migrate up"), 0, &[]);
        let relay = system.roll_out(relay, &before, &both).await;

        // Step 2.
        let received = received.replace("billing", "ledger").replace("EVENT_ID", source.psql(MARKER).trim());
        let consumer = system.consumer(rabbitmq);
        until("the marker is in the inbox", async || sink.number(&received).await == 1).await;
        system.outlast_kafka().await;

        // Step 3, its rollback, and step 3 again.
        let consumer = system.switch(consumer, kafka).await;
        let consumer = system.switch(consumer, rabbitmq).await;
        let consumer = system.switch(consumer, kafka).await;

        // Step 4.
        let relay = system.roll_out(relay, &both, &after).await;
        is_done.store(true, SeqCst);
        (relay, consumer)
    });
    let ((), _running) = tokio::join!(produce, follow_guide);

    let committed = source.number(COMMITTED).await;
    until("the outbox is empty", async || source.count("events").await == 0).await;
    until("every event is handled", async || sink.number(HANDLED).await >= committed).await;
    until("the queue is empty", async || source.number(QUEUED).await == 0).await;
    println!("{committed} events");
    assert_eq!((sink.number(HANDLED).await, sink.number(MISPLACED).await), (committed, 0));
    assert_eq!(sink.number("SELECT count(*) FROM consumer_ledger.all_events").await, 0);
}
