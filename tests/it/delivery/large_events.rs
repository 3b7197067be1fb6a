//! Events of 10 MB fit the broker's limit but exceed the size of a read page or publish batch.

use std::collections::BTreeMap;

use outbox_core::{EventId, NewEvent, Payload};
use outbox_fixtures::committed;
use outbox_pg::Outbox;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, until};
use crate::fixtures::load::event;
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;

const SIZE: usize = 10_000_000;

/// The limit on the relay's resident memory, far below the 1 GB of payloads written with `--full`. It allows for the
/// relay's idle memory, transient copies, and the default `window_bytes`, `queue_bytes` and batch size.
const MAX_RESIDENT: u64 = 400 * 1024 * 1024;

#[tokio::test(flavor = "multi_thread")]
async fn large_events_arrive_intact_with_bounded_memory() {
    let count: u32 = if is_full() { 100 } else { 2 };
    let url = broker();
    let db = Database::shared("large_events");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(&url).await;
    let (mut conn, outbox, mut large) = (db.connect().await, Outbox::default(), BTreeMap::<EventId, Vec<u8>>::new());
    for number in 0..count {
        // Random bytes cannot be compressed.
        let mut bytes = vec![0_u8; SIZE];
        fastrand::Rng::with_seed(u64::from(number)).fill(&mut bytes);
        let payload = Payload::bytes(bytes.clone(), "application/octet-stream");
        let scan = NewEvent::new("scan", (number % 5).to_string(), "scan.made", payload);
        large.insert(committed!(&mut conn, |tx| outbox.enqueue(tx, &scan)).await.unwrap(), bytes);
        for _ in 0..20 {
            committed!(&mut conn, |tx| outbox.enqueue(tx, &event(uuid::Uuid::now_v7(), "small", 1))).await.unwrap();
        }
    }
    // A timeout or a lost lease would duplicate events.
    let config = config.with("route.0.rabbitmq.confirm_timeout", "30m").with("relay.publish_timeout", "1h");
    let config = config.with("relay.lease", "1h");
    let relay = config.with_rabbitmq(&url, &queue.name).start().await;
    let mut peak = 0;
    until("all events are delivered", async || {
        peak = peak.max(relay.resident_bytes());
        db.count("events").await == 0
    })
    .await;
    println!("{count} events of {SIZE} bytes: the relay's peak memory was {} MiB", peak / 1024 / 1024);
    let messages = queue.take_all().await;
    assert_eq!(messages.len(), usize::try_from(count).unwrap() * 21);
    for message in messages {
        if let Some(bytes) = large.remove(&message.event) {
            assert!(message.body == bytes, "the payload changed in transit");
        }
    }
    assert!(large.is_empty());
    assert!(peak < MAX_RESIDENT, "{peak} bytes");
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    assert_eq!(relay.stop().await, Some(0));
}
