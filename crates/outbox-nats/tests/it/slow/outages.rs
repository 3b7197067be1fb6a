//! Server crashes, pauses and restarts, and dropped connections.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::tier::workload;
use outbox_nats::NatsPublisher;
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::nats::{Options, Version};

use crate::fixture::{
    Namespace, arrived_ids, assert_all_ok, error, events, ids, private_server, publish, publish_until_all_confirmed,
    publish_until_confirmed, shared_url, until,
};

/// A timeout longer than the test, so a call that returns cannot have waited for it.
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_reconnects_after_server_kill_and_loses_no_acknowledged_event() {
    let mut server = private_server(Version::New, Options::default());
    let namespace = Namespace::with_stream(&server.url()).await;
    let publisher = Arc::new(namespace.publisher());
    let mut confirmed = Vec::new();
    for _ in 0..workload(2, 2, 3) {
        let batch = events(workload(150, 150, 500));
        let call = {
            let (publisher, batch) = (Arc::clone(&publisher), batch.clone());
            tokio::spawn(async move { publish(&*publisher, &batch).await })
        };
        tokio::task::yield_now().await;
        tokio::task::block_in_place(|| server.kill9()).unwrap();
        let outcomes = call.await.unwrap();
        for (event, outcome) in batch.iter().zip(&outcomes) {
            match outcome {
                Ok(_) => confirmed.push(event.clone()),
                Err(error) => {
                    let is_outage = matches!(error.kind(), ErrorKind::Unconfirmed | ErrorKind::Unavailable);
                    assert!(is_outage, "{}", error.report());
                }
            }
        }
        // After the health check has failed, publishing fails immediately without sending anything.
        let check = publisher.check().await.unwrap_err();
        assert_eq!(check.kind(), ErrorKind::Unavailable, "{}", check.report());
        assert!(check.report().contains("refused"), "the error must name the cause: {}", check.report());
        for outcome in publish(&*publisher, &events(10)).await {
            assert_eq!(error(&outcome).kind(), ErrorKind::Unavailable);
            let report = error(&outcome).report();
            assert!(!report.contains("connect_timeout"), "expected a refusal, not a timeout: {report}");
        }

        tokio::task::block_in_place(|| server.start_again()).unwrap();
        until(|| async { publisher.check().await.is_ok() }).await;
        assert_all_ok(&publish(&*publisher, &batch).await);
        confirmed.extend(batch);
    }
    let namespace = Namespace { jetstream: Namespace::bare(&server.url()).await.jetstream, ..namespace };
    let arrived = arrived_ids(&namespace.arrived().await);
    let mut expected = ids(&confirmed);
    expected.dedup();
    assert_eq!(arrived, expected, "each event must be stored exactly once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_starts_while_the_server_is_down() {
    let mut server = private_server(Version::New, Options::default());
    let namespace = Namespace::with_stream(&server.url()).await;
    tokio::task::block_in_place(|| server.stop()).unwrap();
    let publisher = namespace.publisher();
    let batch = events(1);
    assert_eq!(error(&publish(&publisher, &batch).await[0]).kind(), ErrorKind::Unavailable);
    tokio::task::block_in_place(|| server.start_again()).unwrap();
    assert_all_ok(&publish(&publisher, &batch).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_to_a_paused_server_is_reported_as_unconfirmed_and_succeeds_after_resume() {
    let server = private_server(Version::New, Options::default());
    let namespace = Namespace::with_stream(&server.url()).await;
    let short = Duration::from_millis(800);
    let config = namespace.config().with_confirm_timeout(short).with_connect_timeout(short);
    let publisher = NatsPublisher::connect(config).unwrap();
    publish_until_confirmed(&publisher, &events(1)[0]).await;
    server.pause().unwrap();
    let batch = events(50);
    for outcome in publish(&publisher, &batch).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Unconfirmed);
    }
    assert_eq!(publisher.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
    server.resume().unwrap();
    for event in &batch {
        publish_until_confirmed(&publisher, event).await;
    }
    assert_eq!(namespace.arrived().await.len(), 51, "duplicates must be discarded");
}

/// The publisher reaches a working server although one listed server refuses connections and another hangs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_fails_over_to_the_next_listed_server() {
    let url = shared_url(Version::New);
    let namespace = Namespace::with_stream(&url).await;
    let hanging = FaultProxy::start(url.split_once("://").unwrap().1).await.unwrap();
    hanging.set_mode(outbox_testkit::proxy::Mode::Blackhole);
    let mut config = namespace.config().with_connect_timeout(Duration::from_secs(3));
    config.url = format!("nats://127.0.0.1:1,{},{url}", hanging.url_for(&url));
    let publisher = NatsPublisher::connect(config).unwrap();
    let batch = events(5);
    publish_until_confirmed(&publisher, &batch[0]).await;
    assert_all_ok(&publish(&publisher, &batch).await);
}

/// All calls share the in-flight window. Events that get no permit in time are not sent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_beyond_max_in_flight_are_reported_as_throttled_and_not_sent() {
    let server = private_server(Version::New, Options::default());
    let namespace = Namespace::with_stream(&server.url()).await;
    let config = namespace.config().with_max_in_flight(10).with_confirm_timeout(Duration::from_millis(700));
    let publisher = NatsPublisher::connect(config).unwrap();
    let all = events(30);
    // On a busy machine, some events may be throttled at first. Retrying is safe because the stream deduplicates.
    publish_until_all_confirmed(&publisher, &all).await;
    server.pause().unwrap();
    let batch = events(200);
    let outcomes = publish(&publisher, &batch).await;
    server.resume().unwrap();
    let count = |kind| outcomes.iter().filter(|outcome| error(outcome).kind() == kind).count();
    let (throttled, unconfirmed) = (count(ErrorKind::Throttled), count(ErrorKind::Unconfirmed));
    assert_eq!(throttled + unconfirmed, 200, "{outcomes:?}");
    assert!((10..=20).contains(&unconfirmed), "{unconfirmed}");
    until(|| async { namespace.arrived().await.len() == all.len() + unconfirmed }).await;
}

/// The client reconnects without waiting for a timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_connection_is_restored_immediately() {
    let url = shared_url(Version::New);
    let namespace = Namespace::with_stream(&url).await;
    let proxy = FaultProxy::start(url.split_once("://").unwrap().1).await.unwrap();
    let mut config = namespace.config().with_confirm_timeout(HOUR).with_connect_timeout(HOUR);
    config.url = proxy.url_for(&url);
    let publisher = NatsPublisher::connect(config).unwrap();
    for _ in 0..10 {
        let batch = events(20);
        assert_all_ok(&publish(&publisher, &batch).await);
        proxy.cut();
        for event in &batch {
            publish_until_confirmed(&publisher, event).await;
        }
    }
    assert_eq!(namespace.arrived().await.len(), 200);
}
