//! Connecting and reconnecting: repeated failures, URL lists and connections supplied by the application.

use std::time::Duration;

use lapin::{Connection, ConnectionProperties};
use outbox_core::{ErrorKind, Publisher};
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_testkit::proxy::{FaultProxy, Mode};
use tokio::runtime::Handle;

use crate::fixture::{
    Broker, Kind, arrived_ids, error, events, ids, new_config, publish, publish_until_confirmed, shared_url, until,
};

const ATTEMPTS: usize = 50;
/// The shortest timeout that the configuration accepts.
const SHORT: Duration = Duration::from_millis(100);

/// Runs `attempts` failing health checks, as the circuit breaker does during an outage, and waits for their tasks to
/// end.
async fn assert_no_task_leak(case: &str, config: RabbitMqConfig, attempts: usize) {
    let publisher = RabbitMqPublisher::connect(config).unwrap();
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    for _ in 0..attempts {
        let refused = publisher.check().await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Unavailable, "{case}: {}", refused.report());
    }
    println!("{case}: {before} tasks before, {} after", tasks());
    until(|| async { tasks() <= before }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_connection_attempts_leak_no_tasks() {
    let url = shared_url();
    let no_vhost = RabbitMqConfig::new(format!("{}/no-such-vhost", url.rsplit_once('/').unwrap().0), "x");
    assert_no_task_leak("rejected login", no_vhost, 5).await;

    let address = url.rsplit_once('@').unwrap().1.split('/').next().unwrap();
    let proxy = FaultProxy::start(address).await.unwrap();
    let config = RabbitMqConfig::new(proxy.url_for(&url), "x");
    proxy.apply(Mode::Refuse).await;
    assert_no_task_leak("reset", config.clone(), ATTEMPTS).await;
    proxy.apply(Mode::Closed).await;
    assert_no_task_leak("closed port", config, ATTEMPTS).await;
    let no_name = RabbitMqConfig::new("amqp://no-such-host.invalid:5672/%2f", "x");
    assert_no_task_leak("unresolvable host", no_name, 5).await;
}

/// Simulates a frozen broker, which completes the TCP handshake but never responds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_out_connection_attempts_leak_no_tasks() {
    // The listener never calls `accept`, so connections stay in its backlog.
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("amqp://{}/%2f", frozen.local_addr().unwrap());
    assert_no_task_leak("silent", RabbitMqConfig::new(url, "x").with_connect_timeout(SHORT), 10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn url_list_fails_over_to_the_next_node() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let address = url.split('/').nth(2).unwrap().rsplit('@').next().unwrap();
    let (first, second) = (FaultProxy::start(address).await.unwrap(), FaultProxy::start(address).await.unwrap());
    let list = format!("{}, {}", first.url_for(&url), second.url_for(&url));
    let publisher = RabbitMqPublisher::connect(RabbitMqConfig::new(list, &broker.exchange)).unwrap();
    publish_until_confirmed(&publisher, &events(1)[0]).await;
    assert!(first.accepted() > 0);
    first.apply(Mode::Blackhole).await;
    first.cut();
    publish_until_confirmed(&publisher, &events(1)[0]).await;
    assert!(second.accepted() > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn health_check_of_the_default_exchange_fails_on_a_silent_connection() {
    let url = shared_url();
    let broker = Broker::bare(&url).await;
    broker.declare_queue(Kind::Classic, &[]).await;
    let address = url.split('/').nth(2).unwrap().rsplit('@').next().unwrap();
    let proxy = FaultProxy::start(address).await.unwrap();
    let config = new_config(proxy.url_for(&url), "").with_topic(&broker.queue);
    let publisher = RabbitMqPublisher::connect(config.with_connect_timeout(Duration::from_secs(1))).unwrap();

    // This leaves an idle channel in the pool, which the check uses.
    publish_until_confirmed(&publisher, &events(1)[0]).await;
    until(|| async { publisher.check().await.is_ok() }).await;
    proxy.apply(Mode::Blackhole).await;

    assert_eq!(publisher.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
fn malformed_url_list_is_rejected_without_leaking_the_password() {
    for list in
        ["amqp://u:s3cret@a/%2f;amqp://u:s3cret@b/%2f", "amqp://a/ amqp://u:s3cret@b", "amqp://u:s3cret@a,b/%2f"]
    {
        let error = RabbitMqPublisher::connect(RabbitMqConfig::new(list, "")).unwrap_err().to_string();
        assert!(error.contains("commas") && !error.contains("s3cret"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_errors_explain_common_url_mistakes() {
    let url = shared_url();
    let authority = url.split('/').nth(2).unwrap();
    let report =
        async |url| RabbitMqPublisher::connect(new_config(url, "")).unwrap().check().await.unwrap_err().report();
    assert!(report(format!("amqp://{authority}/")).await.contains("/%2f"));
    let password = authority.split([':', '@']).nth(1).unwrap();
    let echoed = report(format!("amqp://{authority}/{password}")).await;
    assert!(echoed.contains("***") && !echoed.contains(password), "{echoed}");
    if cfg!(feature = "tls") {
        let plain = report(format!("amqps://{authority}/%2f")).await;
        assert!(plain.contains("does not speak TLS"), "{plain}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_uses_a_connection_supplied_by_the_application_until_the_publisher_is_closed() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let connection = Connection::connect(&url, ConnectionProperties::default()).await.unwrap();
    let publisher = RabbitMqPublisher::from_client(connection, broker.config()).unwrap();
    let batch = events(10);
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    publisher.check().await.unwrap();
    publisher.close().await;
    assert_eq!(error(&publish(&publisher, &batch).await[0]).kind(), ErrorKind::Unavailable);
    assert_eq!(arrived_ids(&broker.take().await), ids(&batch));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_reconnects_after_original_runtime_shuts_down() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    // Only a timeout reveals that the connection has lost its runtime, so calls that must succeed are repeated.
    let short = Duration::from_millis(1500);
    let config = broker.config().with_confirm_timeout(short).with_connect_timeout(short);
    let publisher = std::sync::Arc::new(RabbitMqPublisher::connect(config).unwrap());
    let first = std::sync::Arc::clone(&publisher);
    let batch = events(2);
    let in_first = batch[0].clone();
    let other_runtime = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(publish_until_confirmed(&*first, &in_first));
    });
    tokio::task::block_in_place(|| other_runtime.join().unwrap());
    publish_until_confirmed(&*publisher, &batch[1]).await;
    let arrived = arrived_ids(&broker.take().await);
    assert!(ids(&batch).iter().all(|id| arrived.contains(id)));
}
