//! Different messages that have one ID.

use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::{BasicProperties, ExchangeKind};
use outbox_core::{Envelope, EventId, Payload};
use outbox_fixtures::rabbitmq::Topology;
use outbox_fixtures::subscription::Subscription;
use outbox_relay::source::derived_id;
use serde_json::{Value, json};

use super::{call, event, publish, source};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::Relay;

/// Waits for `count` events, and returns one member of each.
async fn printed(relay: &Relay, count: usize, pointer: &str) -> Vec<Value> {
    until("the events are printed", async || relay.output().matches('\n').count() >= count).await;
    let member = |line: &str| line.parse::<Value>().unwrap().pointer(pointer).unwrap().clone();
    relay.output().lines().map(member).collect()
}

/// What a stream processor makes of `original`: another body under the same headers.
fn line_of(original: &Envelope, id: u32, sent_at: u32) -> Envelope {
    let mut line = original.clone();
    line.payload = Payload::raw_json(json!({ "id": id, "sent_at": sent_at }).to_string());
    line
}

fn mapping(always: bool) -> String {
    let event_id = json!({ "path": ["id"], "fallback": { "from": "position" } });
    let mapping = json!({
        "event_id": event_id,
        "event_type": { "value": "line" },
        "aggregate_id": { "value": "1" },
        "always": always,
    });
    mapping.to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_one_events_headers_on_kafka_are_each_kept_once() {
    for always in [false, true] {
        let (subscription, db) = (Subscription::provision("kafka").await, Database::shared("copies"));
        let config = source(&db, &subscription)
            .with("route.0.stdout", "{}")
            .with("consumer.0.source.0.mapping", &mapping(always));
        let relay = config.start_with(&[]).await;
        let original = event(1, "order.placed", "{}");
        // The first copy has left the local queue when the others arrive.
        publish(&subscription, &[line_of(&original, 1, 0)]).await;
        let id: EventId = printed(&relay, 1, "/event_id").await[0].as_str().unwrap().parse().unwrap();
        assert_eq!(id == original.event_id, !always);
        super::wait_for(&db, "SELECT count(*) FROM consumer_billing.events", "0").await;
        publish(&subscription, &[(2, 0), (1, 9), (2, 9), (3, 0)].map(|(id, at)| line_of(&original, id, at))).await;
        assert_eq!(printed(&relay, 3, "/payload/id").await, [1, 2, 3]);
        assert_eq!(printed(&relay, 3, "/event_type").await, [if always { "line" } else { "order.placed" }; 3]);
        assert_eq!(relay.logged("mapping.always"), usize::from(!always));
        if !always {
            until_command("status names the key", async || call(&config, &["status"], 0).contains("mapping.always"))
                .await;
            // The relay's own retry has another position, and no other ID.
            let repeated = event(1, "repeated", "{}");
            publish(&subscription, &[repeated.clone(), repeated, event(1, "last", "{}")]).await;
            assert_eq!(printed(&relay, 5, "/event_type").await[3..], ["repeated", "last"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn always_reads_the_original_message_on_nats_rabbitmq_redis_and_sqs() {
    let mapping = r#"{"always": true, "event_type": {"header": "aggregate-type"}, "aggregate_id": {"from": "topic"}}"#;
    for broker in ["nats", "rabbitmq", "redis", "sqs"] {
        let (subscription, db) = (Subscription::provision(broker).await, Database::shared("always"));
        publish(&subscription, &[event(1, "order.placed", "{}")]).await;
        let config =
            source(&db, &subscription).with("route.0.stdout", "{}").with("consumer.0.source.0.mapping", mapping);
        assert_eq!(printed(&config.start_with(&[]).await, 1, "/event_type").await, ["order"], "{broker}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_exchange_stands_in_for_an_empty_routing_key() {
    let (subscription, db) = (Subscription::provision("rabbitmq").await, Database::shared("fanout"));
    let topology = Topology::connect(&subscription.url, &subscription.name, &subscription.name).await;
    let channel = &topology.channel;
    channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
    let [a, b] = ["a", "b"].map(|suffix| format!("{}-{suffix}", subscription.name));
    for exchange in [&*a, &*b] {
        channel
            .exchange_declare(exchange.into(), ExchangeKind::Fanout, Default::default(), Default::default())
            .await
            .unwrap();
        let queue = subscription.name.as_str().into();
        channel.queue_bind(queue, exchange.into(), "".into(), Default::default(), Default::default()).await.unwrap();
    }
    let send = async |exchange: &str, id: &str| {
        let properties = BasicProperties::default().with_message_id(id.into());
        let sent = channel.basic_publish(
            exchange.into(),
            "".into(),
            BasicPublishOptions::default(),
            id.as_bytes(),
            properties,
        );
        Box::pin(sent).await.unwrap().await.unwrap();
    };
    let mapping = r#"{"event_id": {"header": "message-id"}, "aggregate_id": {"value": "1"},
                      "event_type": {"header": "name", "fallback": {"from": "topic"}}}"#;
    let config = source(&db, &subscription).with("route.0.stdout", "{}").with("consumer.0.source.0.mapping", mapping);
    // Release 0.1.5 has stored message 9.
    db.psql(&format!(
        "INSERT INTO inbox.processed_events VALUES ('source:consumer_billing', '{}')",
        derived_id("", "9")
    ));
    let relay = config.start_with(&[]).await;
    send(&a, "1").await;
    assert_eq!(printed(&relay, 1, "/event_id").await, [derived_id("", "1").to_string()]);
    for (exchange, id) in [(&b, "1"), (&a, "1"), (&b, "1"), (&b, "9"), (&a, "9"), (&a, "2")] {
        send(exchange, id).await;
    }
    assert_eq!(printed(&relay, 3, "/payload").await, [1, 1, 2]);
    assert_eq!(printed(&relay, 3, "/event_type").await, [&*a, &*b, &*a]);
}
