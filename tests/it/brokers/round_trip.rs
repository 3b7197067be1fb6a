//! Events published through real brokers decode to the enqueued events, in each message format.

use std::time::{Duration, SystemTime};

use outbox_core::{Event, NewEvent, Payload};
use outbox_fixtures::committed;
use outbox_pg::Outbox;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{
    Destination, KafkaTopic, NatsStream, PubSubTopic, RabbitMqQueue, RedisStream, SnsTopic, SqsKind, SqsQueue,
    WebhookEndpoint,
};
use crate::fixtures::relay::RelayConfig;

fn sent() -> [NewEvent; 2] {
    let json = r#"{"total": 1.10,  "note": "zażółć 100%"}"#;
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let placed = NewEvent::new("zamówienie", "42 \"a\" 50%", "order.placed", Payload::raw_json(json));
    [
        placed.with_header("traceparent", trace).with_header("tenant", " blue, ü"),
        NewEvent::new("order", "43", "order.scanned", Payload::bytes(vec![0, 0xff, b'\n'], "application/x-protobuf")),
    ]
}

/// Publishes the same events in each decodable format, using a new destination each time, and compares the results.
async fn assert_round_trip<D: Destination>(name: &str, fresh: impl AsyncFn() -> D) {
    let db = Database::shared(name);
    for format in ["plain", "cloudevents", "cloudevents-structured"] {
        let mut destination = fresh().await;
        let config = RelayConfig::new(&db.url());
        destination.provision().await;
        let (mut conn, events) = (db.connect().await, sent());
        let ids = committed!(&mut conn, |tx| Outbox::default().enqueue_many(tx, &events)).await.unwrap();
        let created = "SELECT (extract(epoch FROM created_at) * 1000000)::bigint FROM outbox.events LIMIT 1";
        let created = SystemTime::UNIX_EPOCH + Duration::from_micros(db.number(created).await.unsigned_abs());
        let relay = destination.configure(config).with("route.0.format", format).start().await;
        until("the outbox is empty", async || db.count("events").await == 0).await;
        assert_eq!(relay.stop().await, Some(0));

        let received = destination.received(&format.parse().unwrap()).await;
        assert_eq!(received.len(), events.len(), "{format}");
        for (id, event) in ids.iter().zip(&events) {
            let received = received.iter().find(|received| received.event_id == *id).unwrap();
            assert_eq!(received.event_type, event.event_type(), "{format}");
            assert_eq!(received.aggregate_type, event.aggregate_type(), "{format}");
            assert_eq!(received.aggregate_id, event.aggregate_id(), "{format}");
            assert_eq!(received.created_at, Some(created), "{format}");
            let payload = event.payload().unwrap();
            assert_eq!((&received.payload, &*received.content_type), (payload.data(), payload.content_type()));
            assert_eq!(received.headers, event.headers(), "{format}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_round_trip_through_rabbitmq() {
    assert_round_trip("consuming_rabbitmq", RabbitMqQueue::shared).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_round_trip_through_nats() {
    assert_round_trip("consuming_nats", NatsStream::shared).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_round_trip_through_kafka() {
    assert_round_trip("consuming_kafka", async || KafkaTopic::shared()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_round_trip_through_sqs() {
    assert_round_trip("consuming_sqs", async || SqsQueue::shared(SqsKind::Standard)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_round_trip_through_sns() {
    assert_round_trip("consuming_sns", async || SnsTopic::shared(SqsKind::Standard)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_round_trip_through_pubsub() {
    assert_round_trip("consuming_pubsub", async || PubSubTopic::shared()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_round_trip_through_redis() {
    assert_round_trip("consuming_redis", async || RedisStream::shared()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_round_trip_through_webhook() {
    assert_round_trip("consuming_webhook", WebhookEndpoint::own).await;
}
