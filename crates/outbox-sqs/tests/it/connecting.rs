//! Clients supplied by the application, and reconnection.

use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_sqs::{SqsConfig, SqsPublisher};

use crate::fixture::{Kind, Queue, client, error, events, ids, publish, shared_url, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_uses_a_client_supplied_by_the_application_until_the_publisher_is_closed() {
    let endpoint = shared_url();
    let queue = Queue::create(&endpoint, Kind::Fifo).await;
    let publisher = SqsPublisher::from_client(client(&endpoint), SqsConfig::new(&queue.url)).unwrap();
    publisher.check().await.unwrap();
    let batch = events(25);
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    publisher.close().await;
    assert_eq!(error(&publish(&publisher, &batch).await[0]).kind(), ErrorKind::Unavailable);
    assert_eq!(queue.taken_ids(batch.len()).await, ids(&batch));
}

/// The publisher must override the SDK's defaults, which are three attempts and no request timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sdk_retries_are_disabled_on_a_client_supplied_by_the_application() {
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let options = SqsConfig::new(format!("{endpoint}/1/q")).with_request_timeout(Duration::from_secs(2));
    let options = options.with_connect_timeout(Duration::from_secs(2));
    let publisher = SqsPublisher::from_client(client(&endpoint), options).unwrap();
    assert_eq!(error(&publish(&publisher, &events(1)).await[0]).kind(), ErrorKind::Unconfirmed);
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_ok());
    assert!(listener.accept().is_err(), "a second connection means that the request was retried");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_reconnects_after_original_runtime_shuts_down() {
    let endpoint = shared_url();
    let queue = Queue::create(&endpoint, Kind::Standard).await;
    let publisher = std::sync::Arc::new(queue.publisher());
    let first = std::sync::Arc::clone(&publisher);
    let batch = events(2);
    let in_first = batch[0].clone();
    let other_runtime = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { assert!(publish(&*first, &[in_first]).await[0].is_ok()) });
    });
    tokio::task::block_in_place(|| other_runtime.join().unwrap());
    until(|| async { publish(&*publisher, &batch[1..]).await[0].is_ok() }).await;
    let arrived = queue.taken_ids(2).await;
    assert!(ids(&batch).iter().all(|id| arrived.contains(id)));
}
