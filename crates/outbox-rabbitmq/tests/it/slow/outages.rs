//! Broker crashes and restarts, with durable and transient queues.

use lapin::ExchangeKind;
use lapin::options::{ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use outbox_core::{Envelope, ErrorKind, Outcome, Publisher};
use outbox_rabbitmq::RabbitMqPublisher;
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, EVENT_TYPE};
use outbox_testkit::services::rabbitmq::RabbitMq;
use outbox_testkit::services::require;

use crate::fixture::{Broker, Kind, arrived_ids, error, events, ids, publish, until};

fn node() -> RabbitMq {
    tokio::task::block_in_place(|| require("amqp", RabbitMq::start()))
}

fn kill_and_restart(node: &mut RabbitMq) {
    tokio::task::block_in_place(|| {
        node.kill9().unwrap();
        node.start_again().unwrap();
    });
}

/// Publishes in batches of 100 and returns the failed events with their outcomes.
async fn publish_parts(publisher: &RabbitMqPublisher, all: &[Envelope]) -> Vec<(Envelope, Outcome)> {
    let mut left = Vec::new();
    for part in all.chunks(100) {
        let outcomes = publish(publisher, part).await;
        left.extend(part.iter().cloned().zip(outcomes).filter(|(_, outcome)| outcome.is_err()));
    }
    left
}

/// All scenarios share one node, because each broker start uses a CPU for many seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs with --full"]
async fn events_in_durable_queues_survive_a_broker_crash_and_a_lost_transient_queue_is_reported() {
    let mut node = node();
    let bound = [Broker::bound(&node.url(), Kind::Classic).await, Broker::bound(&node.url(), Kind::Quorum).await];
    // RabbitMQ 3.10 persists a new quorum queue's metadata only after several seconds. A crash before then loses the
    // queue and its confirmed messages. This test is about established queues, so restart cleanly first.
    tokio::task::block_in_place(|| {
        node.stop().unwrap();
        node.start_again().unwrap();
    });
    let publishers = bound.each_ref().map(Broker::publisher);
    let all = events(1000);
    for publisher in &publishers {
        assert!(publish_parts(publisher, &all).await.is_empty());
    }
    let transient = Broker::bare(&node.url()).await;
    declare_transient(&transient).await;
    let publisher = transient.publisher();
    let (before, after) = all.split_at(500);
    assert!(publish_parts(&publisher, before).await.is_empty());
    kill_and_restart(&mut node);
    for (broker, publisher) in bound.iter().zip(&publishers) {
        assert_events_survived(broker, publisher, &node, &all).await;
    }
    assert_fails_until_redeclared(&transient, &publisher, &node, after).await;
}

async fn assert_events_survived(broker: &Broker, publisher: &RabbitMqPublisher, node: &RabbitMq, all: &[Envelope]) {
    // The publisher must reconnect automatically.
    let after = events(1);
    until(|| async { publish(publisher, &after).await[0].is_ok() }).await;
    let again = Broker::existing(broker, &node.url()).await;
    let mut arrived = Vec::new();
    again.take_until(&mut arrived, 1001).await;
    let mut found = arrived_ids(&arrived);
    found.dedup(); // retries after the restart may have produced duplicates
    assert_eq!(found, ids(all.iter().chain(&after)), "{}", broker.queue);
}

/// Asserts that every publish fails while the exchange or queue is missing, and succeeds once both are declared again.
async fn assert_fails_until_redeclared(
    broker: &Broker,
    publisher: &RabbitMqPublisher,
    node: &RabbitMq,
    after: &[Envelope],
) {
    let again = Broker::existing(broker, &node.url()).await;
    // RabbitMQ 4.2 drops the transient queue on restart but keeps the transient exchange; 3.10 drops both.
    again.delete_exchange().await;
    until(|| async { publisher.check().await.is_err_and(|error| error.kind() == ErrorKind::Misconfigured) }).await;
    let left = publish_parts(publisher, after).await;
    assert_eq!(left.len(), after.len(), "none may count as published");
    for (_, outcome) in &left {
        assert_eq!(error(outcome).kind(), ErrorKind::Misconfigured, "{}", error(outcome).report());
    }

    // Publishing must still fail when the exchange exists but the queue does not.
    let options = ExchangeDeclareOptions { durable: false, ..ExchangeDeclareOptions::default() };
    let name = || again.exchange.as_str().into();
    again.channel.exchange_declare(name(), ExchangeKind::Topic, options, FieldTable::default()).await.unwrap();
    let left = publish_parts(publisher, after).await;
    assert_eq!(left.len(), after.len(), "none may count as published without a queue");

    declare_transient(&again).await;
    assert!(publish_parts(publisher, after).await.is_empty());
    let mut arrived = Vec::new();
    again.take_until(&mut arrived, after.len()).await;
    assert_eq!(arrived_ids(&arrived), ids(after));
}

/// Declares a non-durable exchange and queue, and binds them.
async fn declare_transient(broker: &Broker) {
    let (exchange, queue) = (|| broker.exchange.as_str().into(), || broker.queue.as_str().into());
    let options = ExchangeDeclareOptions { durable: false, ..ExchangeDeclareOptions::default() };
    broker.channel.exchange_declare(exchange(), ExchangeKind::Topic, options, FieldTable::default()).await.unwrap();
    let options = QueueDeclareOptions { durable: false, ..QueueDeclareOptions::default() };
    broker.channel.queue_declare(queue(), options, FieldTable::default()).await.unwrap();
    let key = format!("{AGGREGATE_TYPE}.{EVENT_TYPE}");
    let options = QueueBindOptions::default();
    broker.channel.queue_bind(queue(), exchange(), key.into(), options, FieldTable::default()).await.unwrap();
}
