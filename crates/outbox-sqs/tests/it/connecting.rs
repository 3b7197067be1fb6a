//! Clients supplied by the application, and reconnection.

use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_sqs::{SqsConfig, SqsPublisher};

use crate::fixture::{Kind, Queue, client, error, events, ids, publish, until, url};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_the_users_own_is_used() {
    let Some(endpoint) = url() else { return };
    let queue = Queue::create(&endpoint, Kind::Fifo).await;
    let publisher = SqsPublisher::from_client(client(&endpoint), SqsConfig::new(&queue.url)).unwrap();
    publisher.check().await.unwrap();
    let batch = events(25);
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    publisher.close().await;
    assert_eq!(error(&publish(&publisher, &batch).await[0]).kind(), ErrorKind::Unavailable);
    assert_eq!(queue.taken_ids(batch.len()).await, ids(&batch));
}

/// The SDK would send three times by default, and wait as long as it likes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_the_users_own_does_not_retry_either() {
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let options = SqsConfig::new(format!("{endpoint}/1/q")).with_request_timeout(Duration::from_secs(2));
    let options = options.with_connect_timeout(Duration::from_secs(2));
    let publisher = SqsPublisher::from_client(client(&endpoint), options).unwrap();
    assert_eq!(error(&publish(&publisher, &events(1)).await[0]).kind(), ErrorKind::Unconfirmed);
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_ok());
    assert!(listener.accept().is_err(), "one connection: it was sent once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_works_again_after_the_runtime_that_opened_the_connections_has_ended() {
    let Some(endpoint) = url() else { return };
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
