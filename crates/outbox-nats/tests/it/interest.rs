//! Streams with interest retention, which drop a message that no consumer wants.

use std::time::Duration;

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::RetentionPolicy;
use outbox_core::{ErrorKind, Provision, Publisher as _, Receipt};
use outbox_nats::{NatsPublisher, OnUnroutable};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, ordered};
use outbox_testkit::services::nats::Version;

use crate::fixture::{
    Namespace, arrived_ids, assert_all_ok, error, events, ids, publish, publish_until_confirmed, shared_url,
    test_on_each_version,
};

test_on_each_version!(events_wait_until_a_consumer_matches_their_subject);

async fn add_consumer(namespace: &Namespace, event_type: &str) {
    let filter_subject = format!("{}.{AGGREGATE_TYPE}.{event_type}", namespace.prefix);
    let config = pull::Config { durable_name: Some(event_type.to_owned()), filter_subject, ..pull::Config::default() };
    namespace.stream().await.create_consumer(config).await.unwrap();
}

async fn events_wait_until_a_consumer_matches_their_subject(version: Version) {
    let namespace = Namespace::bare(&shared_url(version)).await;
    let publisher = namespace.publisher();
    let mut batch = events(3);
    for (event, event_type) in batch.iter_mut().zip(["placed", "paid", "placed"]) {
        event_type.clone_into(&mut event.event_type);
    }
    batch[2].aggregate_id = batch[1].aggregate_id.clone();

    // The stream appears after the publisher has looked for it.
    assert!(publish(&publisher, &batch[..1]).await[0].is_err());
    namespace.create_stream(|config| config.retention = RetentionPolicy::Interest).await;
    // An operator's ephemeral consumer would take the events with it.
    let ephemeral = pull::Config { inactive_threshold: Duration::from_secs(3600), ..pull::Config::default() };
    namespace.stream().await.create_consumer(ephemeral).await.unwrap();
    assert_eq!(publisher.discarding_streams().await.unwrap(), [namespace.prefix.as_str()]);
    let objects = publisher.provision(Provision::Inspect).await.unwrap();
    assert!(format!("{objects:?}").contains("only ephemeral consumers"), "{objects:?}");
    for (event, outcome) in batch.iter().zip(publish(&publisher, &batch[..2]).await) {
        let error = error(&outcome);
        assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some(&*publisher.topic(event))));
        assert!(error.report().contains("add a durable consumer"), "{error}");
    }

    add_consumer(&namespace, "placed").await;
    assert_eq!(publisher.partly_consumed_streams().await.unwrap(), [namespace.prefix.as_str()]);
    publish_until_confirmed(&publisher, &batch[0]).await;
    let outcomes = publisher.publish(&ordered(&batch)).await.into_outcomes(3);
    assert_all_ok(&outcomes[..1]);
    assert_eq!(error(&outcomes[1]).kind(), ErrorKind::Misconfigured);
    assert!(error(&outcomes[2]).is_deferred());

    add_consumer(&namespace, "paid").await;
    for event in &batch[1..] {
        publish_until_confirmed(&publisher, event).await;
    }
    assert_eq!(arrived_ids(&namespace.arrived().await), ids(&batch));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "runs with --full"]
async fn consumers_beyond_the_first_page_are_read() {
    let namespace = Namespace::bare(&shared_url(Version::New)).await;
    namespace.create_stream(|config| config.retention = RetentionPolicy::Interest).await;
    for number in 0..256 {
        add_consumer(&namespace, &format!("archived{number}")).await;
    }
    add_consumer(&namespace, "placed").await;
    let mut batch = events(2);
    batch[0].event_type = "placed".to_owned();
    batch[1].event_type = "paid".to_owned();

    let outcomes = publish(&namespace.publisher(), &batch).await;

    assert_all_ok(&outcomes[..1]);
    assert_eq!(error(&outcomes[1]).kind(), ErrorKind::Misconfigured);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_unroutable_rejects_or_drops_only_the_event_without_a_consumer() {
    let namespace = Namespace::bare(&shared_url(Version::New)).await;
    namespace.create_stream(|config| config.retention = RetentionPolicy::Interest).await;
    add_consumer(&namespace, "placed").await;

    for (policy, expected) in [(OnUnroutable::DeadLetter, Err(true)), (OnUnroutable::Drop, Ok(Receipt::dropped()))] {
        let publisher = NatsPublisher::connect(namespace.config().with_on_unroutable(policy)).unwrap();
        let mut batch = events(2);
        batch[0].event_type = "viewed".to_owned();
        batch[1].event_type = "placed".to_owned();

        let outcomes = publish(&publisher, &batch).await;

        assert_eq!(outcomes[0].clone().map_err(|error| error.is_dead_letter()), expected);
        assert!(!outcomes[1].as_ref().unwrap().dropped);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_lookup_notices_a_deleted_consumer() {
    let namespace = Namespace::bare(&shared_url(Version::New)).await;
    namespace
        .create_stream(|config| {
            config.retention = RetentionPolicy::Interest;
            config.subjects = vec![format!("{}.{AGGREGATE_TYPE}.placed", namespace.prefix)];
        })
        .await;
    add_consumer(&namespace, "placed").await;
    let proxy = FaultProxy::start(namespace.url.split_once("://").unwrap().1).await.unwrap();
    let mut config = namespace.config();
    config.url = proxy.url_for(&namespace.url);
    let publisher = NatsPublisher::connect(config).unwrap();
    let mut batch = events(2);
    batch[0].event_type = "viewed".to_owned();
    batch[1].event_type = "placed".to_owned();

    // A subject without a stream makes the next call repeat the lookup that has found the consumer.
    assert!(publish(&publisher, &batch[..1]).await[0].is_err());
    namespace.stream().await.delete_consumer("placed").await.unwrap();
    proxy.set_mode(Mode::Latency(Duration::from_millis(200)));

    let outcomes = publish(&publisher, &batch[1..]).await;
    assert!(error(&outcomes[0]).report().contains("add a durable consumer"));
}
