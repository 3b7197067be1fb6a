//! No event is lost on a broker with its own defaults, and the configuration that `init` writes.
//!
//! The tests change only addresses and names. The emulators keep no data when they are killed, so they stay up.

use outbox_testkit::services::nats::Version;
use tempfile::TempDir;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{
    Destination, KafkaTopic, NatsStream, PubSubTopic, RabbitMqQueue, RedisStream, Restartable, SnsTopic, SqsKind,
    SqsQueue, WebhookEndpoint,
};
use crate::fixtures::load;
use crate::fixtures::relay::{Relay, RelayConfig};

/// The size of each transaction that a test commits.
const EVENTS: i64 = 20;
const AGGREGATES: i64 = 5;

/// A relay that was set up with the commands at the top of the file from `init`.
struct Installation {
    relay: Relay,
    config: RelayConfig,
    db: Database,
    _directory: TempDir,
}

impl Installation {
    /// `names` are further keys of the broker's table, for the names by which `destination` reads.
    async fn start(destination: &impl Destination, names: &[(&str, &str)]) -> Self {
        let (db, directory) = (Database::shared("as_installed"), tempfile::tempdir().unwrap());
        let broker = destination.kind();
        let config = RelayConfig::new(&db.url()).with_config_file(&directory.path().join("outbox.toml"));
        expect(call(&config, &format!("init --broker {broker}")), 0, &[]);

        let mut config = destination.configure(config);
        for (key, value) in names {
            config = config.with(&format!("route.0.{broker}.{key}"), value);
        }
        expect(call(&config, "migrate up"), 0, &[]);
        expect(call(&config, "provision --apply"), 0, &[]);

        load::prepare(&db).await;
        Self { relay: config.start_with(&[]).await, config, db, _directory: directory }
    }

    async fn write(&self) {
        load::fill(&self.db, EVENTS, AGGREGATES).await;
    }

    /// Asserts that every event is still in the outbox, and that the commands name `remedies`.
    async fn assert_waiting(&self, remedies: &[&str]) {
        let names_remedies = |command: &str| {
            let (_, text) = call(&self.config, command);
            remedies.iter().all(|remedy| text.contains(remedy))
        };
        until("`status` names the remedies", async || names_remedies("status")).await;
        expect(call(&self.config, "check --connect"), 1, remedies);

        assert_eq!(self.db.count("events").await, self.db.number("SELECT count(*) FROM ledger").await);
    }

    /// Kills the server as soon as it has acknowledged some events, and writes more while it is down.
    async fn crash_after_delivery(&self, destination: &mut impl Restartable) {
        self.write().await;
        load::wait_delivered(&self.db, "outbox").await;

        destination.kill_server().await;
        self.write().await;
        destination.restart_server().await;
    }

    async fn assert_all_arrive(self, destination: &mut impl Destination) {
        load::wait_delivered(&self.db, "outbox").await;
        assert_eq!(self.relay.stop().await, Some(0));

        let verdict = load::history(&self.db).await.judge(destination.arrived().await);
        assert!(verdict.holds() && verdict.committed > 0, "{verdict:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_survive_a_killed_nats_server() {
    let mut stream = NatsStream::own(Version::New).await.named("EVENTS");
    let installation = Installation::start(&stream, &[("topic", "events.{event_type:tokens}")]).await;

    installation.crash_after_delivery(&mut stream).await;
    installation.assert_all_arrive(&mut stream).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn events_survive_a_killed_rabbitmq_node() {
    let mut queue = RabbitMqQueue::own().await;
    let installation = Installation::start(&queue, &[("bindings", queue.name_when_missing())]).await;
    // RabbitMQ corrupts a quorum queue if it is killed just after creating it.
    queue.persist_queues().await;

    installation.crash_after_delivery(&mut queue).await;
    installation.assert_all_arrive(&mut queue).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn events_survive_a_killed_kafka_broker() {
    let mut topic = KafkaTopic::own().with_provisioned_partitions();
    let installation = Installation::start(&topic, &[]).await;

    installation.crash_after_delivery(&mut topic).await;
    installation.assert_all_arrive(&mut topic).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_until_redis_has_an_append_only_file() {
    let mut stream = RedisStream::own_with(&["--appendonly", "no", "--appendfsync", "everysec"]);
    let installation = Installation::start(&stream, &[]).await;

    installation.write().await;
    installation.assert_waiting(&["appendonly", "wait_aof"]).await;

    stream.restart_with(&["--appendonly", "yes", "--appendfsync", "everysec"]);
    installation.crash_after_delivery(&mut stream).await;
    installation.assert_all_arrive(&mut stream).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_survive_a_killed_webhook_endpoint() {
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    let installation = Installation::start(&endpoint, &[]).await;

    installation.crash_after_delivery(&mut endpoint).await;
    installation.assert_all_arrive(&mut endpoint).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_arrive_on_the_sqs_emulator() {
    let mut queue = SqsQueue::shared(SqsKind::Fifo).with_predicted_url().await;
    let installation = Installation::start(&queue, &[]).await;

    installation.write().await;
    installation.assert_all_arrive(&mut queue).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_for_a_subscription_on_the_sns_emulator() {
    let mut topic = SnsTopic::shared(SqsKind::Fifo);
    topic.create_without_subscription().await;
    let installation = Installation::start(&topic, &[]).await;

    installation.write().await;
    installation.assert_waiting(&["subscri"]).await;

    topic.provision().await;
    installation.assert_all_arrive(&mut topic).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_arrive_on_the_pubsub_emulator() {
    let mut topic = PubSubTopic::shared();
    let installation = Installation::start(&topic, &[("subscriptions", &topic.topic.name)]).await;

    installation.write().await;
    installation.assert_all_arrive(&mut topic).await;
}
