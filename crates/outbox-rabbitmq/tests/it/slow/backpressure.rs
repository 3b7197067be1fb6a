//! Backpressure: full or unresponsive queues, blocked connections and slow links.

use std::sync::Arc;
use std::time::Duration;

use lapin::types::AMQPValue;
use outbox_core::{Envelope, ErrorKind, Payload, PublishError, Publisher};
use outbox_fixtures::publishing::publish_until_all_confirmed;
use outbox_rabbitmq::RabbitMqPublisher;
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, EVENT_TYPE};
use outbox_testkit::services::rabbitmq::RabbitMq;
use outbox_testkit::services::require;

use crate::fixture::{Broker, Kind, arrived_ids, error, events, ids, publish, shared_url, until};

/// A timeout longer than the test, so a call that returns cannot have timed out.
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_to_a_full_queue_are_reported_as_throttled_until_it_is_drained() {
    let url = shared_url();
    for kind in Kind::ALL {
        let broker = Broker::bare(&url).await;
        broker.declare_exchange(&[]).await;
        let limits =
            [("x-max-length", AMQPValue::LongInt(50)), ("x-overflow", AMQPValue::LongString("reject-publish".into()))];
        broker.declare_queue(kind, &limits).await;
        broker.bind(&format!("{AGGREGATE_TYPE}.{EVENT_TYPE}")).await;
        let publisher = broker.publisher();
        let all = events(120);
        let (mut left, mut arrived, mut throttled) = (all.clone(), Vec::new(), 0);
        for round in 0..100 {
            let mut refused = Vec::new();
            // Publish in small batches. A quorum queue counts only committed messages, so one large pipelined batch
            // could exceed its length limit.
            for part in left.chunks(20) {
                for (event, outcome) in part.iter().zip(publish(&publisher, part).await) {
                    if outcome.is_err() {
                        assert_eq!(error(&outcome).kind(), ErrorKind::Throttled, "{kind:?}: {outcome:?}");
                        refused.push(event.clone());
                    }
                }
            }
            throttled += refused.len();
            if round == 0 {
                assert!(!refused.is_empty(), "{kind:?}: 120 events did not fill a queue of 50");
            }
            left = refused;
            arrived.extend(broker.take().await);
            if left.is_empty() {
                break;
            }
        }
        assert!(throttled > 0 && left.is_empty(), "{kind:?}: {} are left, {throttled} refusals", left.len());
        assert_eq!(arrived_ids(&arrived), ids(&all), "{kind:?}: nacked events must not be queued");
    }
}

/// Suspending the queue process simulates a lost quorum: the node is healthy, but the queue sends no confirms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; runs with --full"]
async fn only_publishes_routed_to_an_unresponsive_queue_fail_on_private_broker() {
    let node = tokio::task::block_in_place(|| require("amqp", RabbitMq::start()));
    let broker = Broker::bound(&node.url(), Kind::Classic).await;
    let publisher = RabbitMqPublisher::connect(broker.config().with_confirm_timeout(Duration::from_secs(1))).unwrap();
    let batch = events(3);
    publish_until_all_confirmed(&publisher, &batch).await;

    let suspend = |what: &str| {
        let queue = format!("rabbit_misc:r(<<\"/\">>, queue, <<\"{}\">>)", broker.queue);
        let code = format!("{{ok, Q}} = rabbit_amqqueue:lookup({queue}), sys:{what}(amqqueue:get_pid(Q)).");
        tokio::task::block_in_place(|| node.ctl(&["eval", &code])).unwrap();
    };
    suspend("suspend");
    for (event, outcome) in batch.iter().zip(publish(&publisher, &batch).await) {
        let error = error(&outcome);
        assert_eq!((error.kind(), error.topic()), (ErrorKind::Unconfirmed, Some(&*publisher.topic(event))));
        assert!(error.report().contains("may have lost its quorum"), "{}", error.report());
    }
    // The relay probes the failed topic with one event. Concurrent events for other topics must not wait for its
    // confirm.
    let healthy = Broker::bare(&node.url()).await;
    healthy.declare_queue(Kind::Classic, &[]).await;
    healthy.bind_to(&broker.exchange, &format!("{AGGREGATE_TYPE}.well")).await;
    let mut others = events(1);
    others[0].event_type = "well".to_owned();
    until(|| async {
        tokio::select! {
            biased;
            _ = publish(&publisher, &batch[..1]) => false,
            outcomes = publish(&publisher, &others) => outcomes[0].is_ok(),
        }
    })
    .await;
    suspend("resume");
    until(|| async { publish(&publisher, &events(1)).await[0].is_ok() }).await;
}

pub(super) async fn publishes_are_reported_as_throttled_immediately_while_the_broker_blocks_the_connection(
    node: &RabbitMq,
) {
    let broker = Broker::bound(&node.url(), Kind::Classic).await;
    let config = broker.config().with_confirm_timeout(HOUR);
    let publisher = RabbitMqPublisher::connect(config).unwrap();
    let first = events(3);
    assert!(publish(&publisher, &first).await.iter().all(Result::is_ok));

    tokio::task::block_in_place(|| node.block_memory()).unwrap();
    // The broker sends `connection.blocked` only when the connection first publishes during the alarm.
    until(|| async { publish(&publisher, &events(1)).await[0].is_err() }).await;
    for outcome in publish(&publisher, &events(500)).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Throttled);
    }
    let check = publisher.check().await.unwrap_err();
    assert_eq!(check.kind(), ErrorKind::Throttled, "{}", check.report());
    // A new publisher detects the block during its first batch, long before `confirm_timeout`. That batch is
    // unconfirmed, because the broker may have read it. The batch is small because part of a larger one could be sent
    // after the notification.
    let new_publisher = RabbitMqPublisher::connect(broker.config().with_confirm_timeout(HOUR)).unwrap();
    for outcome in publish(&new_publisher, &events(50)).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Unconfirmed, "{outcome:?}");
    }
    for outcome in publish(&new_publisher, &events(100)).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Throttled, "{outcome:?}");
    }

    tokio::task::block_in_place(|| node.unblock_memory()).unwrap();
    until(|| async { publisher.check().await.is_ok() }).await;
    let last = events(200);
    let outcomes = publish(&publisher, &last).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    let arrived = arrived_ids(&broker.take().await);
    assert!(ids(first.iter().chain(&last)).iter().all(|id| arrived.contains(id)));
    new_publisher.close().await;
}

/// When the publisher stops waiting for messages on a blocked connection, lapin still buffers those it has not written.
/// That must not close the connection, on which other channels may be waiting for confirms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; runs with --full"]
async fn blocked_connection_stays_open_after_publishes_time_out_on_private_broker() {
    let node = tokio::task::block_in_place(|| require("amqp", RabbitMq::start()));
    let broker = Broker::bound(&node.url(), Kind::Classic).await;
    let proxy = FaultProxy::start(format!("127.0.0.1:{}", node.port())).await.unwrap();
    let mut config = broker.config();
    config.url = proxy.url_for(&broker.url);
    let publisher = RabbitMqPublisher::connect(config).unwrap();
    publisher.check().await.unwrap();

    tokio::task::block_in_place(|| node.block_memory()).unwrap();
    // The batch is larger than the socket buffers.
    let batch = large(60, 1 << 20);
    for outcome in publish(&publisher, &batch).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Unconfirmed, "{outcome:?}");
    }
    tokio::task::block_in_place(|| node.unblock_memory()).unwrap();
    until(|| async { publish(&publisher, &events(1)).await[0].is_ok() }).await;
    assert_eq!(proxy.accepted(), 1, "the connection was lost");
    // As documented, the abandoned messages are still delivered later, over the same connection.
    let mut arrived = Vec::new();
    broker.take_until(&mut arrived, batch.len()).await;
    let arrived = arrived_ids(&arrived);
    assert!(ids(&batch).iter().all(|id| arrived.contains(id)));
    assert_eq!(proxy.accepted(), 1, "the connection was lost");
}

/// lapin writes frames in submission order, so a request to open a channel waits behind earlier messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_network_is_reported_as_throttling_and_causes_no_reconnect() {
    // The same short timeout covers requests on an idle connection. If a busy machine exceeds it, the publisher is right
    // to reconnect, so start again.
    until(|| Box::pin(is_only_throttled_on_a_slow_network())).await;
}

async fn is_only_throttled_on_a_slow_network() -> bool {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let proxy = FaultProxy::start(url.rsplit_once('@').unwrap().1.split('/').next().unwrap()).await.unwrap();
    let mut config = broker.config().with_confirm_timeout(HOUR).with_connect_timeout(Duration::from_secs(1));
    config.url = proxy.url_for(&broker.url);
    let publisher = Arc::new(RabbitMqPublisher::connect(config).unwrap());
    // On a busy machine the first handshake can exceed the short connect timeout.
    until(|| async { publisher.check().await.is_ok() }).await;
    let connections = proxy.accepted();
    let is_busy = |error: PublishError| error.kind() == ErrorKind::Throttled;

    // The proxy delays each 16 KiB chunk, which limits throughput to a few megabytes per second.
    let slow = Mode::Latency(Duration::from_millis(4));
    proxy.set_mode(slow);
    let (first, batch) = (Arc::clone(&publisher), large(96, 1 << 18));
    let sending = tokio::spawn(async move { publish(&*first, &batch).await });
    until(|| async { sending.is_finished() || broker.message_count().await > 0 }).await;
    proxy.set_mode(Mode::Blackhole);
    let mut is_only_throttled = publisher.check().await.is_err_and(is_busy);
    proxy.set_mode(slow);
    while !sending.is_finished() {
        is_only_throttled &= publisher.check().await.err().is_none_or(is_busy);
    }

    let is_confirmed = sending.await.unwrap().iter().all(Result::is_ok);
    let reconnects = proxy.accepted() - connections;
    println!("only throttled: {is_only_throttled}, confirmed: {is_confirmed}, reconnects: {reconnects}");
    is_only_throttled && is_confirmed && reconnects == 0
}

/// Creates `count` events with payloads of `bytes` bytes, to fill the network buffers.
fn large(count: i64, bytes: usize) -> Vec<Envelope> {
    let mut events = events(count);
    events.iter_mut().for_each(|event| event.payload = Payload::bytes(vec![b'x'; bytes], "text/plain"));
    events
}
