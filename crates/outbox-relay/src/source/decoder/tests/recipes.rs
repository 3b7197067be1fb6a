//! Runs the documented recipes on messages in each producer's layout.

use std::collections::BTreeMap;

use outbox_core::mapping::MessageMapping;
use outbox_core::wire::{Format, Received};
use outbox_core::{Decoding, Envelope, MessageTemplate, NewEvent, Origin, Payload, Undecodable};
use serde::Deserialize;

use super::super::{Decoder, own};
use super::{decode, raw};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guides/other-producers.md");
const RECIPES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/recipes.md");
const ID: &str = "0190a6e4-0000-7000-8000-000000000001";
const ORDER: &str = r#"{"orderId": 7}"#;

#[derive(Deserialize)]
struct Recipe {
    consumer: Consumer,
}

#[derive(Deserialize)]
struct Consumer {
    source: Vec<Source>,
}

#[derive(Deserialize)]
struct Source {
    #[serde(default)]
    url: String,
    mapping: Option<Box<MessageMapping>>,
}

#[derive(Deserialize)]
struct Routes {
    route: Vec<Route>,
}

#[derive(Deserialize)]
struct Route {
    #[serde(rename = "match", default)]
    filter: Match,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    body: Option<serde_json::Value>,
}

#[derive(Deserialize, Default)]
struct Match {
    event_type: Vec<String>,
}

fn message(topic: &str, key: &[u8], headers: &[(&str, &str)], body: impl Into<Vec<u8>>) -> Undecodable {
    let mut message = raw(headers, body);
    message.origin = Origin::new(topic, "1").with_key((!key.is_empty()).then(|| key.to_vec().into()));
    message
}

/// Returns a TOML block below `heading`, counting from 0.
fn block(heading: &str, index: usize) -> String {
    let page = [PAGE, RECIPES].map(|path| std::fs::read_to_string(path).unwrap()).concat();
    let (_, section) = page.split_once(&format!("# {heading}\n")).unwrap();
    let (block, _) = section.split("```toml\n").nth(index + 1).unwrap().split_once("```").unwrap();
    block.to_owned()
}

fn source(heading: &str) -> Source {
    let block = block(heading, 0);
    let start = if block.starts_with("[[consumer.source]]") { "" } else { "[[consumer.source]]\n" };
    toml::from_str::<Recipe>(&format!("{start}{block}")).unwrap().consumer.source.remove(0)
}

fn route(heading: &str) -> Route {
    let route = (0..2).map(|index| block(heading, index)).find(|block| block.starts_with("[[route]]")).unwrap();
    toml::from_str::<Routes>(&route).unwrap().route.remove(0)
}

fn decoder(heading: &str) -> Decoder {
    let source = source(heading);
    let format = source.url.split_once("format=").map_or("plain", |(_, name)| name);
    if let Some(mapping) = &source.mapping {
        mapping.validate().unwrap();
    }
    let mut decoding = Decoding::new(format.parse().unwrap());
    decoding.mapping = source.mapping;
    Decoder::new(None, Some(decoding), None)
}

/// Decodes a message with the first TOML block below `heading`.
fn follow(heading: &str, message: Undecodable) -> Received {
    decode(&decoder(heading), message).unwrap()
}

/// Returns the message that the route below `heading` publishes for an order.
fn published(heading: &str) -> Undecodable {
    let route = route(heading);
    let mut template = MessageTemplate::default().with_body(&route.body.unwrap()).unwrap();
    for (name, text) in &route.headers {
        template = template.with_header(name, text).unwrap();
    }

    let event = NewEvent::new("order", "7", "order.placed", Payload::raw_json(ORDER));
    let stored = Envelope::new(1, ID.parse().unwrap(), event);
    let mut sent = stored.clone();
    template.apply(&stored, &mut sent.payload, &mut sent.headers).unwrap();

    let rendered = Format::Plain.render(&sent, "");
    let mut headers = vec![("content-type", &*rendered.content_type)];
    headers.extend(rendered.system.iter().map(|(name, value)| (&**name, &**value)));
    headers.extend(rendered.own.iter().copied());
    message("order.placed", b"", &headers, rendered.body.to_vec())
}

#[track_caller]
fn assert_order(event: &Received, event_type: &str) {
    let names = [&event.aggregate_type, &event.aggregate_id, &event.event_type, &event.content_type];
    assert_eq!(names, ["order", "7", event_type, "application/json"]);
    assert_eq!(event.payload, ORDER);
}

#[test]
fn mapping_unwraps_what_the_route_of_its_recipe_has_wrapped() {
    for (heading, event_type) in [("NestJS", "order.placed"), ("MassTransit", "urn:message:Shop:OrderPlaced")] {
        let decoder = decoder(heading);
        let original = published(heading);
        // A subscriber such as that of `memory:` keeps no original.
        let read = Format::Plain.read(original.headers.clone(), original.body.clone(), "").unwrap();
        assert!(decoder.own_messages().are_read_by_mapping(), "{heading} does not map the relay's own messages");
        let rebuilt = own::rebuild_message(read);

        for message in [original, rebuilt] {
            let event = decode(&decoder, message).unwrap();
            assert_order(&event, event_type);
            assert_eq!(event.event_id.to_string(), ID, "{heading}");
        }
    }
}

/// These frameworks bind a queue for each type. An event of another type would hold its aggregate.
#[test]
fn route_matches_only_the_type_that_the_framework_binds() {
    for heading in ["NestJS", "Celery", "MassTransit", "CAP"] {
        assert_eq!(route(heading).filter.event_type, ["order.placed"], "{heading}");
    }
}

#[test]
fn first_example() {
    let body = format!(r#"{{"meta": {{"types": ["order.placed"]}}, "data": {ORDER}}}"#);
    assert_order(&follow("Mappings", message("orders", b"7", &[], body)), "order.placed");
}

#[test]
fn keyed_json() {
    assert_order(&follow("Keyed JSON on Kafka", message("orders", b"7", &[], ORDER)), "orders");
}

#[test]
fn confluent_avro() {
    // The magic byte, schema 200, and a record with the long 7.
    let body = [0_u8, 0, 0, 0, 200, 14];
    let event = follow("Confluent Avro", message("orders", &[0, 0, 0, 0, 1, 14], &[], body));
    assert_eq!([event.aggregate_id, event.content_type], ["0x00000000010e", "application/avro"]);
    assert_eq!(event.payload.to_vec(), body);
}

#[test]
fn debezium() {
    let key = br#"{"schema":{"type":"string","optional":false},"payload":"7"}"#;
    let body = r#"{"schema":{"type":"string","optional":true,"name":"io.debezium.data.Json","version":1},
                   "payload":"{\"orderId\": 7}"}"#;
    let event = follow("Debezium", message("outbox.event.order", key, &[("id", ID), ("eventType", "Placed")], body));
    assert_order(&event, "Placed");
    assert_eq!(event.event_id.to_string(), ID);
}

#[test]
fn watermill() {
    let headers = [("_watermill_message_uuid", ID), ("name", "main.OrderPlaced")];
    let event = follow("Watermill", message("orders", b"", &headers, ORDER));
    assert_order(&event, "main.OrderPlaced");
    assert_eq!(event.event_id.to_string(), ID);
}

#[test]
fn masstransit() {
    let body = format!(
        r#"{{"messageId": "{ID}", "correlationId": null, "message": {ORDER}, "sentTime": "2024-02-29T23:59:59.1234567Z",
             "messageType": ["urn:message:Shop:OrderPlaced", "urn:message:Shop:IOrderEvent"], "headers": {{}}}}"#
    );
    let event = follow("MassTransit", message("", b"", &[("content-type", "application/vnd.masstransit+json")], body));
    assert_order(&event, "urn:message:Shop:OrderPlaced");
    assert_eq!(event.event_id.to_string(), ID);
    assert!(event.created_at.is_some());
}

#[test]
fn cap() {
    let headers = [("cap-msg-id", "1763352051234567168"), ("cap-msg-name", "order.placed"), ("cap-corr-seq", "0")];
    let event = follow("CAP", message("order.placed", b"", &headers, r#"{"OrderId":7}"#));
    assert_eq!([&event.aggregate_id, &event.event_type], ["7", "order.placed"]);
    assert_eq!(event.header("outbox-id"), Some("1763352051234567168"));
    assert!(source("CAP").url.ends_with("&binding_keys=order.placed"), "all services share the exchange");
}

#[test]
fn nservicebus() {
    let types = "Shop.OrderPlaced, Shop, Version=1.0.0.0, Culture=neutral, PublicKeyToken=null";
    let headers = [("NServiceBus.MessageId", ID), ("NServiceBus.EnclosedMessageTypes", types)];
    let event = follow("NServiceBus", message("", b"", &headers, "\u{feff}{\"OrderId\":7}"));
    assert_eq!([event.event_id.to_string(), event.aggregate_id, event.event_type], [ID, "7", "Shop.OrderPlaced"]);
}

#[test]
fn nestjs() {
    let body = format!(r#"{{"pattern":"order.placed","data":{ORDER}}}"#);
    assert_order(&follow("NestJS", message("billing", b"", &[], body)), "order.placed");
}

#[test]
fn amqp_properties() {
    let headers = [("message-id", ID), ("type", "order.placed"), ("correlation-id", "7")];
    let event = follow("AMQP properties", message("orders", b"", &headers, ORDER));
    assert_order(&event, "order.placed");
    assert_eq!(event.event_id.to_string(), ID);
}

#[test]
fn s3() {
    let created = r#"{"Records":[{"eventVersion":"2.1","eventSource":"aws:s3","eventName":"ObjectCreated:Put",
                      "s3":{"bucket":{"name":"scans"},"object":{"key":"a+b.pdf","size":9,"sequencer":"01"}}}]}"#;
    let test = r#"{"Service":"Amazon S3","Event":"s3:TestEvent","Bucket":"scans"}"#;
    for (body, expected) in [(created, ["ObjectCreated:Put", "a+b.pdf"]), (test, ["s3:TestEvent", "scans"])] {
        let event = follow("S3 notifications", message("uploads", b"", &[], body));
        assert_eq!([event.event_type, event.aggregate_id], expected);
        assert_eq!(event.payload, body);
    }
}

#[test]
fn eventbridge() {
    let body = format!(
        r#"{{"version":"0","id":"{ID}","detail-type":"Order Placed","source":"shop","time":"2024-02-29T23:59:59Z",
             "resources":[],"detail":{ORDER}}}"#
    );
    let event = follow("EventBridge", message("billing", b"", &[], body));
    assert_order(&event, "Order Placed");
    assert_eq!(event.event_id.to_string(), ID);
}

#[test]
fn dapr() {
    let data =
        format!(r#"{{"specversion":"1.0","id":"{ID}","source":"shop","type":"com.dapr.event.sent","data":{ORDER}}}"#);
    let event = follow("CloudEvents", message("orders", b"", &[("data", &data)], ""));
    assert_eq!(event.aggregate_id, event.event_id.to_string());
    assert_eq!(event.header("data"), None);
    assert_eq!(event.payload, ORDER);
}

#[test]
fn stream_processors() {
    let copied = [("event-id", ID), ("event-type", "order.placed"), ("aggregate-type", "order"), ("aggregate-id", "7")];
    let line = |id: u8| {
        follow("Stream processors", message("lines", b"7", &copied, format!(r#"{{"id":{id},"type":"line"}}"#)))
    };
    assert_eq!(line(1).event_type, "line");
    assert_ne!(line(1).event_id, line(2).event_id);
}
