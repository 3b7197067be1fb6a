//! Messages in the CloudEvents and Debezium formats are compatible with those ecosystems' consumers.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio::task::block_in_place;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, KafkaTopic, WebhookEndpoint, header};
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;
use crate::fixtures::sdk::{Received, read};

const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// Inserts the same two events for each route.
const EVENTS: &str = r#"
    INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers)
    SELECT route, aggregate, event, payload, bytes, content_type, headers
      FROM unnest(ARRAY['http', 'amqp']) AS route,
           (VALUES ('zamówienie 42', 'order.placed', '{"total": 1.10, "note": "zażółć"}'::json, NULL::bytea, NULL,
                    '{"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "tenant": "blue"}'::jsonb),
                   ('43', 'order.scanned', NULL, '\x00ff0a', 'application/x-protobuf', '{}'))
             AS event (aggregate, event, payload, bytes, content_type, headers)"#;

/// Computes the expected decoding of each event, keyed by event ID, according to the CloudEvents specification.
const EXPECTED: &str = r#"
    SELECT json_object_agg(event_id, json_strip_nulls(json_build_object(
             'attributes', json_build_object(
               'specversion', '1.0', 'id', event_id, 'source', 'https://example.com/orders', 'type', event_type,
               'subject', aggregate_id, 'partitionkey', aggregate_id, 'aggregatetype', aggregate_type,
               'datacontenttype', coalesce(content_type, 'application/json'),
               'time', to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'),
               'traceparent', headers ->> 'traceparent'),
             'data', payload, 'bytes', encode(payload_bytes, 'base64'))))
      FROM outbox.events"#;

#[tokio::test(flavor = "multi_thread")]
async fn cloudevents_sdk_decodes_events_delivered_over_http_and_amqp() {
    let url = broker();
    let db = Database::shared("cloudevents");
    let config = RelayConfig::new(&db.url());
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    db.psql(EVENTS);
    let expected: BTreeMap<String, Value> = serde_json::from_str(&db.psql(EXPECTED)).unwrap();

    let config = endpoint.configure(config).with("route.0.name", "http").with("route.0.match.aggregate_type", "http");
    let config = config.with("route.1.name", "amqp").with("route.1.rabbitmq.url", &url);
    let mut config = config.with("route.1.rabbitmq.exchange", &queue.name);
    for route in ["route.0", "route.1"] {
        config = config.with(&format!("{route}.format"), "cloudevents");
        config = config.with(&format!("{route}.cloudevents_source"), "https://example.com/orders");
    }
    let relay = config.start().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    consumer.wait_for(2).await;
    assert_eq!(relay.stop().await, Some(0));

    let over_http = endpoint.received().into_iter().map(|request| {
        let text = |name: &str| request.headers[name].to_str().unwrap().to_owned();
        let headers = request.headers.keys().map(|name| (name.to_string(), text(name.as_str()))).collect();
        Received { protocol: "http", content_type: text("content-type"), headers, body: request.body.to_vec() }
    });
    let over_amqp = consumer.messages().into_iter().map(|message| Received {
        protocol: "amqp",
        content_type: message.content_type,
        headers: message.headers,
        body: message.body,
    });
    let received: Vec<Received> = over_http.chain(over_amqp).collect();
    let read = block_in_place(|| read(&received));
    assert_eq!(read.len(), 4);
    let id = |event: &Value| event["attributes"]["id"].as_str().unwrap().to_owned();
    let read: BTreeMap<String, Value> = read.into_iter().map(|event| (id(&event), event)).collect();
    assert_eq!(read, expected);
}

/// The expected record is the output of Debezium's outbox event router with default settings and `eventType` placed in
/// a header:
/// <https://debezium.io/documentation/reference/stable/transformations/outbox-event-router.html>
#[tokio::test(flavor = "multi_thread")]
async fn debezium_format_matches_outbox_event_router() {
    let aggregate_type = format!("order-{}", Uuid::now_v7().simple());
    let topic = format!("outbox.event.{aggregate_type}");
    let mut topic = KafkaTopic::shared_as(&topic);
    let db = Database::shared("debezium");
    let config = RelayConfig::new(&db.url());
    topic.provision().await;
    let id = db.psql(&format!(
        r#"INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
           VALUES ('{aggregate_type}', '42', 'order.placed', '{{"total": 1.10,  "note": "ü"}}',
                   '{{"traceparent": "{TRACE}"}}') RETURNING event_id"#
    ));
    let config = topic.configure(config).with("route.0.kafka.topic", "outbox.event.{aggregate_type}");
    let relay = config.with("route.0.format", "debezium").start().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    assert_eq!(relay.stop().await, Some(0));

    let records = topic.records().await;
    assert_eq!(records.len(), 1);
    let record = &records[0];
    assert_eq!(record.key.as_deref(), Some(&b"42"[..]));
    assert_eq!(record.value.as_deref(), Some(r#"{"total": 1.10,  "note": "ü"}"#.as_bytes()));
    let id = id.lines().next().unwrap();
    for (name, value) in [("id", id), ("eventType", "order.placed"), ("traceparent", TRACE)] {
        assert_eq!(header(record, name).as_deref(), Some(value), "{name}");
    }
    // The relay adds `content-type`, which Debezium does not send and existing consumers ignore.
    assert_eq!(header(record, "content-type").as_deref(), Some("application/json"));
    assert_eq!(record.headers.len(), 4, "{:?}", record.headers);
}
