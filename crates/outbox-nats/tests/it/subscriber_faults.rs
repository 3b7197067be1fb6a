//! The subscriber on a cluster.

use async_nats::jetstream;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use outbox_core::Subscriber;
use outbox_fixtures::nats::stream_config;
use outbox_fixtures::publishing::until;
use outbox_nats::{NatsSubscriber, NatsSubscriberConfig};
use outbox_testkit::services::nats::{Binary, Nats, Version};
use outbox_testkit::services::require;
use outbox_testkit::subscriber_suite::receive_raw;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts a cluster; runs with --full"]
async fn unacknowledged_batch_of_a_replicated_interest_stream_is_replayed() {
    let start = || Nats::start_cluster(&Binary::find(Version::New)?);
    let nodes = require("nats", tokio::task::block_in_place(start));
    let url = nodes[0].url();
    let context = jetstream::new(Box::pin(async_nats::connect(&url)).await.unwrap());
    let config = Config { num_replicas: 3, retention: RetentionPolicy::Interest, ..stream_config("S") };
    until(|| async { Box::pin(context.create_stream(config.clone())).await.is_ok() }).await;
    let subscriber = || NatsSubscriber::connect(NatsSubscriberConfig::new(&url, "S", "test")).unwrap();
    until(|| async { subscriber().receive(1).await.is_ok() }).await;
    context.publish("S.a", "first".into()).await.unwrap().await.unwrap();
    until(|| async { subscriber().receive(1).await.is_ok_and(|batch| !batch.is_empty()) }).await;
    context.publish("S.a", "second".into()).await.unwrap().await.unwrap();
    // No retries: after `ack_wait`, a redelivery would hide a failed replay.
    let mut successor = subscriber();
    successor.receive(1).await.unwrap();
    context.publish("S.a", "third".into()).await.unwrap().await.unwrap();
    assert_eq!(receive_raw(&mut successor, 1).await[0].body, "first");
}
