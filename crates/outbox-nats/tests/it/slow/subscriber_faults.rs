//! The subscriber on a cluster, and beside another replica that provisions.

use async_nats::jetstream;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use outbox_core::{KnownUse, ObjectState, Provision, Subscriber};
use outbox_fixtures::nats::stream_config;
use outbox_fixtures::publishing::until;
use outbox_nats::{NatsSubscriber, NatsSubscriberConfig};
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::nats::{Binary, Nats, Version};
use outbox_testkit::services::require;
use outbox_testkit::subscriber_suite::receive_raw;

use crate::fixture::{Namespace, private_server_with, subscriber_config};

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

/// The test server has storage for one such stream, so it answers the second request with a storage error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_that_another_process_creates_during_provisioning_is_reported_as_existing() {
    let server = private_server_with(Version::New, "");
    let namespace = Namespace::bare(&server.url()).await;
    let proxy = FaultProxy::start(server.url().trim_start_matches("nats://")).await.unwrap();
    let subscriber = |url: &str| {
        let mut config = subscriber_config(url, "EVENTS");
        config.connection.stream_subjects = vec!["events.>".to_owned()];
        config.connection.max_bytes = Some(1 << 30);
        NatsSubscriber::connect(config).unwrap()
    };
    let (mut late, mut early) = (subscriber(&proxy.url_for(&server.url())), subscriber(&server.url()));
    assert_eq!(late.provision(Provision::Inspect, KnownUse::default()).await.unwrap()[0].state, ObjectState::Missing);
    let failed_requests = async || namespace.jetstream.query_account().await.unwrap().requests.errors;
    let before = failed_requests().await;
    proxy.hold_replies();
    let overtake = async {
        until(|| async { failed_requests().await > before }).await;
        assert_eq!(
            early.provision(Provision::Create, KnownUse::default()).await.unwrap()[0].state,
            ObjectState::Created
        );
        proxy.release_replies();
    };
    let (objects, ()) = tokio::join!(late.provision(Provision::Create, KnownUse::default()), Box::pin(overtake));
    assert_eq!(objects.unwrap()[0].state, ObjectState::Exists);
}
