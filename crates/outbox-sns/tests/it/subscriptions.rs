//! Delivery to subscribed queues: raw and enveloped messages, and filter policies.

use outbox_core::wire::{Format, Received};
use outbox_core::{Delivery, Envelope, Payload, Subscriber as _};
use outbox_fixtures::publishing::{LONG_TIMEOUT, events, publish};
use outbox_fixtures::sns::{KEY, Kind, RAW, REGION, SECRET};
use outbox_sns::SnsPublisher;
use outbox_sqs::{SqsSubscriber, SqsSubscriberConfig};

use crate::fixture::Topic;

/// A plain event, a binary one with more tracing headers than attributes, and one whose payload resembles an envelope.
fn samples() -> Vec<Envelope> {
    let mut batch = events(3);
    batch[1].payload = Payload::bytes(vec![0_u8, 0xff], "application/octet-stream");
    batch[1].headers.extend((0..12).map(|n| (format!("x-b3-{n}"), "\"100%\" \u{fc}".to_owned())));
    batch[2].payload = Payload::raw_json(r#"{"Type":"Notification","TopicArn":"arn:aws:sns:r:1:t","Message":"m"}"#);
    batch
}

/// Receives one batch, which holds every message if each has its own aggregate and there are at most ten.
async fn receive(topic: &Topic, queue_url: &str, format: &Format) -> Vec<Received> {
    let config = SqsSubscriberConfig::new(queue_url).with_region(REGION).with_endpoint_url(&topic.endpoint);
    let mut config = config.with_access_key(KEY, SECRET).with_format(format.clone());
    config.queue = config.queue.with_request_timeout(LONG_TIMEOUT).with_connect_timeout(LONG_TIMEOUT);
    let mut subscriber = SqsSubscriber::connect(config).unwrap();
    let event = |delivery| match delivery {
        Delivery::Event(event) => event,
        Delivery::Undecodable(message) => panic!("{message:?}"),
    };
    let mut received: Vec<Received> = subscriber.receive(10).await.unwrap().into_iter().map(event).collect();
    received.sort_by(|a, b| a.aggregate_id.cmp(&b.aggregate_id));
    received
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sqs_subscriber_reads_raw_and_enveloped_deliveries() {
    for kind in Kind::ALL {
        for name in ["plain", "cloudevents", "cloudevents-structured"] {
            let topic = Topic::create(kind).await;
            let queues = [topic.subscribe(&[RAW]).await, topic.subscribe(&[]).await];
            let format: Format = name.parse().unwrap();
            let publisher = SnsPublisher::connect(topic.config().with_format(format.clone())).unwrap();
            let batch = samples();
            assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
            for queue in &queues {
                let received = receive(&topic, queue, &format).await;
                assert_eq!(received.len(), batch.len(), "{kind:?} {name}");
                for (received, sent) in received.iter().zip(&batch) {
                    assert_eq!((&received.event_id, &received.headers), (&sent.event_id, &sent.headers));
                    assert_eq!(received.payload, *sent.payload.data());
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filter_policy_matches_event_type_and_custom_header() {
    let topic = Topic::create(Kind::Standard).await;
    let policy = ("FilterPolicy", r#"{"event-type": ["order.placed"], "tenant": ["blue"]}"#);
    let queues = [topic.subscribe(&[policy, RAW]).await, topic.subscribe(&[policy]).await];
    let mut batch = events(4);
    let fields = [("order.placed", "blue"), ("order.placed", "blue"), ("order.placed", "red"), ("order.paid", "blue")];
    for (event, (event_type, tenant)) in batch.iter_mut().zip(fields) {
        event_type.clone_into(&mut event.event_type);
        event.headers.insert("tenant".to_owned(), tenant.to_owned());
    }
    // `tenant` is the last of these five by name, but `baggage` gives way.
    batch[1].headers.extend(["a", "b", "baggage", "c"].map(|name| (name.to_owned(), "k=v".to_owned())));
    assert!(publish(&topic.publisher(), &batch).await.iter().all(Result::is_ok));
    for queue in &queues {
        let received = receive(&topic, queue, &Format::Plain).await;
        let aggregates: Vec<&str> = received.iter().map(|event| event.aggregate_id.as_str()).collect();
        assert_eq!(aggregates, ["aggregate-1", "aggregate-2"]);
    }
}
