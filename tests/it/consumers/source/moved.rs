//! A consumer's server gets another name, and the consumer then moves to another server.

use std::collections::HashSet;

use outbox_fixtures::subscription::Subscription;
use outbox_testkit::services::{kafka, nats, rabbitmq, require};
use tokio::task::block_in_place;

use super::{placed, publish, source, wait_for};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::relay::Relay;

const RECEIVED: &str = "SELECT count(*) FROM inbox.processed_events";
const JUMPS: &str = "SELECT string_agg(DISTINCT action, ' ') FROM consumer_billing.audit WHERE action ~ 'gap$'";

struct Consumer {
    db: Database,
    has_positions: bool,
    /// The IDs that the inbox has forgotten, and whose events it would therefore handle again.
    purged: HashSet<String>,
}

impl Consumer {
    async fn start(&self, subscription: &Subscription) -> Relay {
        let relay = source(&self.db, subscription).with("route.0.stdout", "{}").start_with(&[]).await;
        until("the relay is ready", async || relay.probe("/readyz").await.0 == 200).await;
        relay
    }

    /// Runs until it has handled `count` events, including those of earlier runs.
    async fn handles(&mut self, subscription: &Subscription, count: i64) {
        let relay = self.start(subscription).await;
        let expected = if self.has_positions { count - i64::try_from(self.purged.len()).unwrap() } else { count };
        until("the events arrive", async || self.db.number(RECEIVED).await >= expected).await;
        wait_for(&self.db, "SELECT count(*) FROM consumer_billing.events", "0").await;
        assert_eq!(relay.stop().await, Some(0));
        assert_eq!(self.db.number(RECEIVED).await, expected);

        if self.has_positions {
            let ids = self.db.psql("WITH ids AS (DELETE FROM inbox.processed_events RETURNING event_id) TABLE ids");
            assert!(ids.lines().all(|id| self.purged.insert(id.to_owned())), "an event was repeated");
        }
    }
}

async fn send(subscription: &Subscription, count: i64) {
    publish(subscription, &(0..count).map(|order| placed(1, order)).collect::<Vec<_>>()).await;
}

async fn consumer_follows_its_broker(broker: &str, other_server: &str) {
    let old = Subscription::provision(broker).await;
    let renamed = Subscription { url: old.url.replace("127.0.0.1", "localhost"), ..old.clone() };
    let new = old.provision_again_at(other_server).await;
    let has_positions = !matches!(broker, "rabbitmq" | "sqs");
    let mut consumer = Consumer { db: Database::shared("moved_server"), has_positions, purged: HashSet::new() };

    // On Redis, these get lower IDs than the position that the consumer stores for the old server.
    send(&new, 2).await;
    send(&old, 3).await;
    consumer.handles(&old, 3).await;

    send(&old, 3).await;
    consumer.handles(&renamed, 6).await;
    if has_positions {
        // A replica looks for former subscriptions when it starts, and then every 30 s.
        assert_eq!(consumer.start(&renamed).await.stop().await, Some(0));
        assert_eq!(consumer.db.psql(JUMPS), "");
    }

    send(&new, 3).await;
    consumer.handles(&new, 11).await;
    let _relay = consumer.start(&new).await;
    wait_for(&consumer.db, JUMPS, "possible-gap").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_follows_its_broker_on_redis() {
    let server = outbox_fixtures::redis::private_server_with(&[]);
    Box::pin(consumer_follows_its_broker("redis", &server.url())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_after_a_long_stop_raises_a_possible_gap_on_redis() {
    let server = outbox_fixtures::redis::private_server_with(&[]);
    let old = Subscription::provision("redis").await;
    let new = old.provision_again_at(&server.url()).await;
    let mut consumer = Consumer { db: Database::shared("moved_late"), has_positions: true, purged: HashSet::new() };

    send(&old, 3).await;
    consumer.handles(&old, 3).await;
    consumer.db.psql("UPDATE inbox.replicas SET seen_at = seen_at - interval '2 hours'");

    send(&new, 2).await;
    consumer.handles(&new, 5).await;
    let _relay = consumer.start(&new).await;
    wait_for(&consumer.db, JUMPS, "possible-gap").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_follows_its_broker_on_nats() {
    let server = outbox_fixtures::nats::private_server_with(nats::Version::New, "");
    Box::pin(consumer_follows_its_broker("nats", &server.url())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn consumer_follows_its_broker_on_kafka() {
    let server = require("kafka", block_in_place(|| kafka::Kafka::start(kafka::Options::default())));
    Box::pin(consumer_follows_its_broker("kafka", &server.url())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn consumer_follows_its_broker_on_rabbitmq() {
    let server = require("amqp", block_in_place(rabbitmq::RabbitMq::start));
    Box::pin(consumer_follows_its_broker("rabbitmq", &server.url())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn consumer_follows_its_broker_on_sqs() {
    Box::pin(consumer_follows_its_broker("sqs", "")).await;
}
