//! Events that exceed Kafka's limits, and keys and headers with unusual characters.

use outbox_core::{ErrorKind, Headers, Payload};
use outbox_kafka::Compression;

use crate::conformance::{Harness, proxied};
use crate::fixture::{Topic, arrived_ids, connect, error, events, ids, new_config, publish, shared_address};

/// For each cause of rejection, one event in a batch of 100 is invalid, and the other 99 must be delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_event_is_rejected_without_affecting_its_batch() {
    let Harness { topic, proxy, config, gateway: _gateway, .. } = proxied(Compression::None).await;
    let publisher = connect(config.with_topic(format!("{{header:prefix}}{}", &topic.name[2..])));
    let long = |bytes: usize| "x".repeat(bytes);
    // Publish one event before counting connections. The client opens one to find the cluster and one to each broker
    // that it sends to.
    let mut delivered = events(1);
    delivered[0].headers = Headers::from([("prefix".into(), "t-".into())]);
    assert!(publish(&publisher, &delivered).await[0].is_ok());
    let connections = proxy.accepted();
    let mut check = async |bad: usize, headers: Headers, payload: Option<Payload>, report: &str| {
        let mut batch = events(100);
        for event in &mut batch {
            event.headers = Headers::from([("prefix".into(), "t-".into())]);
        }
        batch[bad].headers = headers;
        batch[bad].payload = payload.unwrap_or_else(|| batch[bad].payload.clone());
        let outcomes = publish(&publisher, &batch).await;
        let failed: Vec<_> = (0..100).filter(|index| outcomes[*index].is_err()).collect();
        assert_eq!(failed, [bad], "{report}: {outcomes:?}");
        assert_eq!(error(&outcomes[bad]).kind(), ErrorKind::Rejected);
        assert_eq!(error(&outcomes[bad]).report(), report);
        batch.remove(bad);
        delivered.extend(batch);
    };
    let prefix = || ("prefix".to_owned(), "t-".to_owned());
    let too_large = Payload::bytes(long(1_047_553), "text/plain");
    let leaves = "the payload has 1047553 bytes, max_message_bytes (1048576) leaves 1047552 for it";
    check(17, Headers::from([prefix()]), Some(too_large), leaves).await;
    let headers = Headers::from([prefix(), ("big".into(), long(1_100_000))]);
    let size = "with key and headers the message has 1100292 bytes, max_message_bytes allows 1048576";
    check(0, headers, None, size).await;
    let many = (0..10_000).map(|number| (number.to_string(), String::new())).chain([prefix()]).collect();
    check(99, many, None, "the event has 10007 headers, at most 10000 are allowed").await;
    let missing = "the topic template needs header `prefix`, which the event does not have";
    check(50, Headers::new(), None, missing).await;
    let headers = Headers::from([("prefix".into(), long(240))]);
    check(51, headers, None, "the topic has 272 bytes, the broker allows 249").await;
    assert_eq!(proxy.accepted(), connections, "invalid events must not cause a reconnect");

    let arrived = topic.arrived(delivered.len()).await;
    assert_eq!(arrived_ids(&arrived), ids(&delivered), "only the valid events must arrive, each once");
}

/// Kafka accepts arbitrary bytes in keys and headers, so nothing is escaped and header injection is impossible.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn arbitrary_keys_and_headers_arrive_unchanged() {
    let address = shared_address();
    let topic = Topic::created(&address).await;
    let publisher = connect(new_config(&address).with_topic(&topic.name));
    let mut batch = events(100);
    let ids_of_aggregates = ["ключ\r\n\0", " ", "%2F%", "😀"].map(str::to_owned);
    let long = "k".repeat(255);
    for (event, id) in batch.iter_mut().zip(ids_of_aggregates.into_iter().chain([long])) {
        event.aggregate_id = id;
    }
    batch[7].headers = Headers::from([
        ("a".into(), "one\r\nevent-id: other".into()),
        ("bad name:\n".into(), "\0\u{1}\r".into()),
        ("ключ".into(), "😀".into()),
        ("".into(), "".into()),
        ("n".repeat(300), "v".repeat(10_000)),
    ]);
    let outcomes = publish(&publisher, &batch).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    let arrived = topic.arrived(100).await;
    assert_eq!(arrived_ids(&arrived), ids(&batch));
    for event in &batch {
        let id = event.event_id.to_string();
        let message = arrived.iter().find(|message| message.event_id == id).unwrap();
        assert_eq!(message.headers["aggregate-id"], event.aggregate_id);
        assert_eq!(message.headers.len(), 6 + event.headers.len());
        for (name, value) in &event.headers {
            assert_eq!(message.headers.get(name), Some(value), "{name}");
        }
    }
}
