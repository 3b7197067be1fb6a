//! Server restarts and hangs.

use std::time::Duration;

use outbox_core::{ErrorKind, Publisher};
use outbox_testkit::services::require;
use outbox_testkit::services::sqs::{Emulator, Sqs};

use crate::fixture::{Kind, Queue, error, events, ids, publish, until};

/// Uses Ministack, the emulator that keeps its queues across a graceful stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; runs with --full"]
async fn repeated_restarts_lose_no_confirmed_events_on_private_ministack() {
    let mut server = tokio::task::block_in_place(|| require("sns", Sqs::start(Emulator::Ministack)));
    for kind in Kind::ALL {
        let queue = Queue::create(&server.url(), kind).await;
        let publisher = queue.publisher();
        let all = events(400);
        for part in all.chunks(100) {
            until(|| async { publisher.check().await.is_ok() }).await;
            let outcomes = publish(&publisher, part).await;
            assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
            tokio::task::block_in_place(|| server.stop()).unwrap();
            let check = publisher.check().await.unwrap_err();
            assert_eq!(check.kind(), ErrorKind::Unavailable, "{}", check.report());
            for outcome in publish(&publisher, part).await {
                assert_eq!(error(&outcome).kind(), ErrorKind::Unavailable, "{}", error(&outcome).report());
            }
            tokio::task::block_in_place(|| server.start_again()).unwrap();
        }
        assert_eq!(queue.taken_ids(all.len()).await, ids(&all));
    }
}

/// A paused server sends no response, so no publish may be reported as successful.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_are_unconfirmed_while_the_server_is_paused_and_succeed_afterwards_on_private_broker() {
    let server = tokio::task::block_in_place(|| require("sqs", Sqs::start(Emulator::Fauxqs)));
    let queue = Queue::create(&server.url(), Kind::Fifo).await;
    let short = Duration::from_secs(1);
    let config = queue.config().with_request_timeout(short).with_connect_timeout(short);
    let publisher = outbox_sqs::SqsPublisher::connect(config).unwrap();
    let batch = events(40);
    until(|| async { publish(&publisher, &batch[..20]).await.iter().all(Result::is_ok) }).await;
    tokio::task::block_in_place(|| server.pause()).unwrap();
    for outcome in publish(&publisher, &batch[20..]).await {
        assert_eq!(error(&outcome).kind(), ErrorKind::Unconfirmed, "{}", error(&outcome).report());
    }
    tokio::task::block_in_place(|| server.resume()).unwrap();
    until(|| async { publish(&publisher, &batch[20..]).await.iter().all(Result::is_ok) }).await;
    // The server enqueued the original requests when it resumed, and the FIFO queue deduplicated the retries.
    assert_eq!(queue.taken_ids(batch.len()).await, ids(&batch));
}
