//! Assignment of aggregates to partitions.

use std::time::Duration;

use outbox_fixtures::kafka::{add_partitions, client};
use outbox_kafka::Partitioner;
use outbox_testkit::services::kafka::{create_topic, record_count};
use tokio::task::block_in_place;

use crate::fixture::{PARTITIONS, Topic, connect, events, new_config, publish, shared_address};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_partition_count_is_used_within_five_seconds() {
    let address = shared_address();
    let check = async |is_recreated: bool| {
        let topic = Topic::created(&address).await;
        let publisher = connect(new_config(&address).with_topic(&topic.name));
        assert!(publish(&publisher, &events(60)).await.iter().all(Result::is_ok));
        if is_recreated {
            topic.delete().await;
            block_in_place(|| create_topic(&address, &topic.name, 6, &[])).unwrap();
        } else {
            add_partitions(&client(&address).await.admin(), &topic.name, 6).await;
        }
        let count = |partitions| block_in_place(|| record_count(&address, &topic.name, partitions)).unwrap();
        let before = count(6);
        // tidy: this test checks the documented 5 s limit, and a real broker cannot run on paused time.
        tokio::time::sleep(Duration::from_secs(5)).await;
        let outcomes = publish(&publisher, &events(60)).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        assert_eq!(count(6), before + 60);
        assert!(count(6) > count(PARTITIONS.cast_unsigned()), "the new partitions are empty");
    };
    tokio::join!(check(false), check(true));
}

/// The expected values are the CRC-32 checksums of the record keys according to zlib, which librdkafka uses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crc32_partitioner_agrees_with_librdkafka() {
    let address = shared_address();
    let topic = Topic::created(&address).await;
    let publisher = connect(new_config(&address).with_topic(&topic.name).with_partitioner(Partitioner::Crc32));
    let checksums: [u32; 8] =
        [0xac09_fb15, 0x3500_aaaf, 0x4207_9a39, 0xdc63_0f9a, 0xab64_3f0c, 0x326d_6eb6, 0x456a_5e20, 0xd5d5_43b1];
    assert!(publish(&publisher, &events(8)).await.iter().all(Result::is_ok));
    let mut records = topic.records(8).await;
    records.sort_by_key(|record| record.key.clone());
    let partitions: Vec<u32> = records.iter().map(|record| record.partition.cast_unsigned()).collect();
    assert_eq!(partitions, checksums.map(|checksum| checksum % PARTITIONS.cast_unsigned()));
}

/// Each record is stored in the partition that the Java client would choose for its key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_partitioner_agrees_with_the_reference_client() {
    let address = shared_address();
    let topic = Topic::created(&address).await;
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    let mut batch = events(300);
    batch[0].aggregate_id = "21".into();
    batch[1].aggregate_id = "abc".into();
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    let records = topic.records(batch.len()).await;
    assert_eq!(records.len(), batch.len());
    for record in &records {
        let key = record.key.as_deref().unwrap();
        let positive = krafka::producer::murmur2(key).cast_signed() & 0x7fff_ffff;
        assert_eq!(record.partition, positive % PARTITIONS);
    }
    let partition_of = |key: &[u8]| records.iter().find(|r| r.key.as_deref() == Some(key)).unwrap().partition;
    // The Java client's tests give the hashes of these keys as -973932308 and 479470107. With the sign bit cleared,
    // both are multiples of 3, the partition count, so both keys belong in partition 0.
    assert_eq!((partition_of(b"21"), partition_of(b"abc")), (0, 0));
}
