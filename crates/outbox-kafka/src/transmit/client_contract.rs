//! The undocumented client behaviours that ordered batches depend on. If an upgrade of krafka fails one of these tests,
//! ordered batches are unsafe with that version.
//!
//! Each upgrade also needs the conformance suite, the fake-broker tests and a review of `last_error_code`, which parses
//! the broker's code from a timeout's text.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use krafka::Record;
use krafka::error::ErrorCode;
use krafka::producer::{DeliveryHandle, Producer};
use krafka::testing::{ApiKey, Control, FakeBroker};
use tokio::task::unconstrained;
use tokio::time::timeout;

use super::batching::{MAX_ORDERED_RECORDS, flush_open_batches};

const LINGER: Duration = Duration::from_secs(60);

fn record() -> Record {
    Record::new("t", "value").partition(0)
}

/// Returns a producer whose batch size is the estimated size of the longest ordered batch.
async fn start(linger: Duration) -> (FakeBroker, Producer) {
    let broker = FakeBroker::start_in_memory(1);
    assert!(broker.create_topic("t", 1));
    let builder = broker.kafka().connect().await.unwrap().producer().metrics_push(false).linger(linger);
    let producer = builder.batch_size(MAX_ORDERED_RECORDS * record().estimated_size()).build().await.unwrap();
    (broker, producer)
}

fn queue(producer: &Producer, records: usize) -> Vec<DeliveryHandle> {
    (0..records).map(|_| unconstrained(producer.enqueue(record())).now_or_never().unwrap().unwrap()).collect()
}

/// Returns the record count of each stored batch, which is at offset 57 of its header.
fn batches(broker: &FakeBroker) -> Vec<usize> {
    let log = broker.with_state(|state| state.topics["t"].partitions[0].log.clone());
    log.iter().map(|batch| u32::from_be_bytes(batch[57..61].try_into().unwrap()) as usize).collect()
}

#[tokio::test(start_paused = true)]
async fn first_poll_of_a_flush_seals_only_earlier_records() {
    let (broker, producer) = start(LINGER).await;
    let mut handles = queue(&producer, 2);
    flush_open_batches(&producer);
    handles.extend(queue(&producer, 3));
    flush_open_batches(&producer);
    timeout(LINGER / 2, join_all(handles)).await.unwrap();
    assert_eq!(batches(&broker), [2, 3]);
}

/// Without linger, the send loop would send a partial batch if it took these records in several iterations.
#[tokio::test(start_paused = true)]
async fn records_queued_without_yielding_form_one_batch() {
    let (broker, producer) = start(Duration::ZERO).await;
    flush_open_batches(&producer);
    join_all(queue(&producer, MAX_ORDERED_RECORDS)).await;
    assert_eq!(batches(&broker), [MAX_ORDERED_RECORDS]);
}

#[tokio::test(start_paused = true)]
async fn only_an_oversized_batch_is_split_and_it_is_halved_at_most_twice() {
    for (code, rejections, stored) in [
        (ErrorCode::MessageTooLarge, 1, vec![8, 8]),
        (ErrorCode::MessageTooLarge, 2, vec![4, 4, 8]),
        (ErrorCode::MessageTooLarge, 3, vec![4, 8]),
        (ErrorCode::NotEnoughReplicas, 1, vec![16]),
        (ErrorCode::InvalidRecord, 1, vec![]),
    ] {
        let (broker, producer) = start(Duration::ZERO).await;
        broker.on_times(ApiKey::Produce, rejections, move |_| Control::Error(code));
        join_all(queue(&producer, 16)).await;
        assert_eq!(batches(&broker), stored, "{rejections} times {code:?}");
    }
}
