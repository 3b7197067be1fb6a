//! Compression and size limits as Apache Kafka enforces them.

use outbox_core::{Envelope, ErrorKind, Payload};
use outbox_kafka::Compression;

use crate::fixture::java_client::VerifiedTopic;
use crate::fixture::{connect, error, events, new_config, publish, shared_address};

const TOPIC_LIMIT: usize = 50_000;

fn limited_topic(broker: &str) -> VerifiedTopic {
    VerifiedTopic::create(broker, &[("max.message.bytes", TOPIC_LIMIT.to_string().as_str())])
}

fn payload(bytes: usize) -> Payload {
    Payload::bytes("x".repeat(bytes), "text/plain")
}

fn sized_events(count: i64, bytes: usize) -> Vec<Envelope> {
    let mut batch = events(count);
    for event in &mut batch {
        event.payload = payload(bytes);
    }
    batch
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_consumer_reads_every_compression_codec() {
    let address = shared_address();
    let mut topic = limited_topic(&address);
    let zstd = cfg!(feature = "zstd").then_some(Compression::Zstd);
    for codec in [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4].into_iter().chain(zstd) {
        let publisher = connect(new_config(&address).with_topic(&topic.name).with_compression(codec));
        let mut batch = events(20);
        batch[0].aggregate_id = "ключ".to_owned();
        batch[0].headers.insert("city".into(), "Zürich".into());
        if codec != Compression::None {
            // The topic accepts this event only if it is compressed.
            batch[1].payload = payload(4 * TOPIC_LIMIT);
        }
        topic.deliver(&format!("{codec:?}"), &publisher, batch).await;
    }
    topic.verify();
}

/// The topic's limit is below the publisher's, so the broker rejects whole batches.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_size_limit_rejects_only_the_oversized_event() {
    let address = shared_address();
    let mut topic = limited_topic(&address);
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    topic.deliver("events that fit only separately", &publisher, sized_events(8, TOPIC_LIMIT / 2)).await;

    let mut batch = events(40);
    batch[17].payload = payload(TOPIC_LIMIT);
    let mut outcomes = publish(&publisher, &batch).await;
    let oversized = outcomes.remove(17);
    assert_eq!(error(&oversized).kind(), ErrorKind::Rejected, "{oversized:?}");
    assert!(error(&oversized).report().contains("MessageTooLarge"), "{oversized:?}");
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    batch.remove(17);
    topic.expected.extend(batch);

    topic.deliver("after the rejection", &publisher, events(5)).await;
    topic.verify_payloads().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_default_payload_fits_the_default_broker_limit() {
    let address = shared_address();
    let mut topic = VerifiedTopic::create(&address, &[]);
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    topic.deliver("largest payload", &publisher, sized_events(3, (1 << 20) - 1024)).await;
    topic.verify_payloads().await;
}

/// Requests must stay under 1 MB, because Azure Event Hubs closes the connection on one above 1,046,528 bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_stay_under_one_megabyte() {
    let proxied = crate::conformance::proxied(Compression::None).await;
    let publisher = connect(proxied.config.clone());
    // Publish several rounds. The publisher's limit on unacknowledged bytes grows with each, until it has more than one
    // request's worth of data to send at once.
    for bytes in [450_000, 450_000, 990_000] {
        let outcomes = publish(&publisher, &sized_events(20, bytes)).await;
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    }
    assert!(proxied.gateway.largest_request() < 1_000_000, "{}", proxied.gateway.largest_request());
}
