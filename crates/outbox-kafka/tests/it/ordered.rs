//! Ordered batches: after any failure, the broker has stored a prefix of each aggregate's events.

use krafka::error::ErrorCode;
use krafka::testing::{ApiKey, Control, FakeBroker};
use outbox_core::{Envelope, ErrorKind, Outcome, Payload, PublishError, Publisher};
use outbox_fixtures::kafka::{client, has_topic_config, set_topic_config};
use outbox_testkit::publisher_suite::ordered;
use outbox_testkit::services::kafka::create_topic;
use tokio::task::block_in_place;

use crate::fixture::{PARTITIONS, Topic, connect, error, events, new_config, publish, shared_address, until};

/// Returns events of one aggregate, with payloads of these sizes.
fn aggregate_events(sizes: impl IntoIterator<Item = usize>) -> Vec<Envelope> {
    let sizes: Vec<usize> = sizes.into_iter().collect();
    let mut batch = events(i64::try_from(sizes.len()).unwrap());
    for (event, bytes) in batch.iter_mut().zip(sizes) {
        (event.aggregate_id, event.payload) = ("one".to_owned(), Payload::bytes("x".repeat(bytes), "text/plain"));
    }
    batch
}

async fn in_order(publisher: &dyn Publisher, events: &[Envelope]) -> Vec<Outcome> {
    publisher.publish(&ordered(events)).await.into_outcomes(events.len())
}

/// Asserts that the acknowledged events are a prefix, and returns its length.
#[track_caller]
fn prefix(outcomes: &[Outcome]) -> usize {
    let length = outcomes.iter().take_while(|outcome| outcome.is_ok()).count();
    assert!(outcomes[length..].iter().all(Result::is_err), "a later event overtook event {length}");
    length
}

/// Publishes ordered batches and resends deferred events, as the relay does, until an event fails. Returns the number
/// of events acknowledged before it, and its error.
async fn drain(publisher: &dyn Publisher, events: &[Envelope]) -> (usize, Option<PublishError>) {
    let mut done = 0;
    while done < events.len() {
        let outcomes = in_order(publisher, &events[done..]).await;
        let length = prefix(&outcomes);
        done += length;
        if let Some(Err(error)) = outcomes.get(length).filter(|outcome| !error(outcome).is_deferred()) {
            return (done, Some(error.clone()));
        }
    }
    (done, None)
}

async fn assert_stored(topic: &Topic, expected: &[Envelope]) {
    let stored: Vec<String> = topic.arrived(expected.len()).await.into_iter().map(|message| message.event_id).collect();
    assert_eq!(stored, expected.iter().map(|event| event.event_id.to_string()).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_publish_call_delivers_hundreds_of_events_of_one_aggregate() {
    let address = shared_address();
    let (topic, events) = (Topic::created(&address).await, aggregate_events([300; 700]));
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    assert_eq!(prefix(&in_order(&publisher, &events).await), 700);
    assert_stored(&topic, &events).await;
    assert_eq!(publisher.unbatched_topics().await.unwrap(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_events_do_not_overtake_an_oversized_event() {
    let address = shared_address();
    let topic = Topic::bare(&address).await;
    let limit = [("max.message.bytes", "20000")];
    block_in_place(|| create_topic(&address, &topic.name, PARTITIONS.cast_unsigned(), &limit)).unwrap();
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    let events = aggregate_events((0..200).map(|at| if at == 70 { 30_000 } else { 300 }));
    let (done, failure) = drain(&publisher, &events).await;
    assert_eq!((done, failure.unwrap().kind()), (70, ErrorKind::Rejected));
    assert_stored(&topic, &events[..70]).await;

    let pipelined = publish(&publisher, &events[70..]).await;
    assert!(pipelined[0].is_err() && pipelined[1].is_ok(), "without an ordered batch, later events overtake");
}

/// The publisher has cached the topic's old size limit, so the broker rejects its batches and the client splits them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_events_do_not_overtake_an_oversized_event_after_the_limit_is_lowered() {
    let address = shared_address();
    let topic = Topic::created(&address).await;
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    let events = aggregate_events((0..1_500).map(|at| if at == 1_000 { 150_000 } else { 300 }));
    assert_eq!(prefix(&in_order(&publisher, &events[..2]).await), 2);

    let admin = client(&address).await.admin();
    set_topic_config(&admin, &topic.name, "max.message.bytes", "131072").await;
    until(|| has_topic_config(&admin, &topic.name, "max.message.bytes", "131072")).await;

    let (done, failure) = drain(&publisher, &events[2..]).await;
    assert_eq!((done, failure.unwrap().kind()), (998, ErrorKind::Rejected));
    assert_stored(&topic, &events[..1_000]).await;
}

/// The fake broker does not implement `DescribeConfigs`, so the topic's size limit is as unreadable as on a cluster
/// that denies that permission.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordered_batching_is_disabled_if_topic_size_limit_is_neither_readable_nor_configured() {
    let broker = FakeBroker::start().await.unwrap();
    assert!(broker.create_topic("orders", 1));
    let (config, events) = (new_config(broker.bootstrap_servers()).with_topic("orders"), aggregate_events([300; 10]));
    let publisher = connect(config.clone());
    assert_eq!(prefix(&in_order(&publisher, &events).await), 1);
    assert!(!publisher.accepts_ordered_batches(&events[0]));
    assert!(publisher.unbatched_topics().await.unwrap()[0].contains("grant DESCRIBE_CONFIGS on the topic"));

    let publisher = connect(config.with_topic_max_bytes(1 << 20));
    assert_eq!(prefix(&in_order(&publisher, &events).await), 10);
    assert_eq!(broker.request_count(ApiKey::Produce), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_first_event_is_resent_after_an_ordered_batch_is_rejected() {
    let broker = FakeBroker::start().await.unwrap();
    assert!(broker.create_topic("orders", 1));
    broker.on_times(ApiKey::Produce, 1, |_| Control::Error(ErrorCode::InvalidRecord));
    let config = new_config(broker.bootstrap_servers()).with_topic("orders").with_topic_max_bytes(1 << 20);
    let outcomes = in_order(&connect(config), &aggregate_events([300; 2_000])).await;
    assert_eq!((prefix(&outcomes), broker.all_records("orders").unwrap().len()), (1, 1));
    assert!(outcomes[1..].iter().all(|outcome| error(outcome).is_deferred()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabling_ordered_batches_sends_one_event_per_aggregate() {
    let broker = FakeBroker::start().await.unwrap();
    assert!(broker.create_topic("orders", 1));
    let config = new_config(broker.bootstrap_servers()).with_topic("orders").with_ordered_batches(false);
    for config in [config.clone(), config.with_topic_max_bytes(1 << 20)] {
        let (publisher, events) = (connect(config), aggregate_events([300; 10]));
        assert!(!publisher.accepts_ordered_batches(&events[0]));
        assert_eq!(prefix(&in_order(&publisher, &events).await), 1);
        assert_eq!(publisher.unbatched_topics().await.unwrap(), [""; 0]);
    }
}

/// Events are too large to share a batch at first, and no batch is rejected, so only a refresh finds the new limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_limit_is_refreshed_in_the_background() {
    let address = shared_address();
    let topic = Topic::bare(&address).await;
    block_in_place(|| create_topic(&address, &topic.name, 1, &[("max.message.bytes", "5000")])).unwrap();
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    let events = aggregate_events([3_000; 2]);
    assert_eq!(prefix(&in_order(&publisher, &events).await), 1);
    set_topic_config(&client(&address).await.admin(), &topic.name, "max.message.bytes", "50000").await;
    until(|| async { prefix(&in_order(&publisher, &events).await) == 2 }).await;
}
