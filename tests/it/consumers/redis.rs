//! The Redis subscriber when its entries, group or stream change underneath it.

use std::time::Duration;

use outbox_core::{Delivery, Subscriber};
use outbox_fixtures::redis::{command, create_stream};
use outbox_fixtures::subscription::Subscription;
use outbox_redis::{RedisConfig, RedisSubscriber, RedisSubscriberConfig};

use crate::fixtures::deadline::until;

/// Adds entries that are not events, with the given bodies.
async fn add(stream: &Subscription, bodies: &[&str]) {
    for &body in bodies {
        command::<()>(&stream.url, &["XADD", &stream.name, "*", "payload", body]).await;
    }
}

/// Receives entries from [`add`]. Returns each one's body, or its reason if it has no body.
async fn receive(subscriber: &mut dyn Subscriber) -> Vec<String> {
    let text = |delivery: Delivery| match delivery {
        Delivery::Undecodable(message) if message.body.is_empty() => message.reason,
        Delivery::Undecodable(message) => String::from_utf8_lossy(&message.body).into_owned(),
        Delivery::Event(event) => panic!("{event:?}"),
    };
    subscriber.receive(10).await.unwrap().into_iter().map(text).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn entry_trimmed_while_pending_is_reported_once() {
    let stream = Subscription::provision("redis").await;
    add(&stream, &["a", "b"]).await;
    assert_eq!(receive(&mut *stream.subscriber()).await, ["a", "b"]);
    command::<()>(&stream.url, &["XTRIM", &stream.name, "MAXLEN", "1"]).await;
    add(&stream, &["c"]).await;

    let mut successor = stream.subscriber();
    let batch = receive(&mut *successor).await;
    assert!(batch[0].contains("trimmed") && batch[1..] == ["b"], "{batch:?}");
    successor.acknowledge().await.unwrap();
    assert_eq!(receive(&mut *successor).await, ["c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_group_and_stream_are_read_from_the_beginning() {
    let stream = Subscription::provision("redis").await;
    let mut subscriber = stream.subscriber();
    add(&stream, &["a"]).await;
    assert_eq!(receive(&mut *subscriber).await, ["a"]);
    command::<()>(&stream.url, &["XGROUP", "DESTROY", &stream.name, "test"]).await;
    subscriber.acknowledge().await.unwrap();
    assert_eq!(receive(&mut *subscriber).await, ["a"]);

    command::<()>(&stream.url, &["DEL", &stream.name]).await;
    let error = subscriber.receive(1).await.unwrap_err().to_string();
    assert!(error.contains("does not exist"), "{error}");
    add(&stream, &["b"]).await;
    assert_eq!(receive(&mut *subscriber).await, ["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_pending_with_another_client_are_not_overtaken() {
    let stream = Subscription::provision("redis").await;
    let (url, name) = (stream.url.as_str(), stream.name.as_str());
    add(&stream, &["a", "b"]).await;
    command::<()>(url, &["XGROUP", "CREATE", name, "test", "0"]).await;
    command::<()>(url, &["XREADGROUP", "GROUP", "test", "legacy", "COUNT", "1", "STREAMS", name, ">"]).await;

    let mut subscriber = stream.subscriber();
    let error = subscriber.receive(1).await.unwrap_err().to_string();
    assert!(error.contains("`legacy`"), "{error}");
    command::<()>(url, &["XAUTOCLAIM", name, "test", "outbox", "0", "0"]).await;
    assert_eq!(receive(&mut *subscriber).await, ["a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriber_that_waited_behind_another_starts_at_its_entry() {
    let server = outbox_fixtures::redis::private_server_with(&[]);
    let stream = Subscription { broker: "redis".to_owned(), url: server.url(), name: "orders".to_owned() };
    create_stream(&stream.url, &stream.name).await;
    let first_batch = async || {
        let mut subscriber = stream.subscriber();
        loop {
            if let Some(delivery) = subscriber.receive(1).await.unwrap().pop() {
                return delivery;
            }
        }
    };
    let publish = async {
        until("both subscribers are blocked", async || {
            command::<String>(&stream.url, &["INFO", "clients"]).await.contains("blocked_clients:2")
        })
        .await;
        // One script adds both entries, so the server hands one to each blocked subscriber.
        let script = "for _, body in ipairs(ARGV) do redis.call('XADD', KEYS[1], '*', 'payload', body) end";
        command::<()>(&stream.url, &["EVAL", script, "1", &stream.name, "a", "b"]).await;
    };
    let (one, other, ()) = tokio::join!(first_batch(), first_batch(), publish);
    assert!(matches!(&one, Delivery::Undecodable(message) if message.body == "a"), "{one:?}");
    assert_eq!(one, other);
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_read_may_block_for_longer_than_the_timeout() {
    let stream = Subscription::provision("redis").await;
    let connection = RedisConfig::new(&stream.url, "").with_timeout(Duration::from_millis(800));
    let config = RedisSubscriberConfig::new("", &stream.name, "test").with_connection(connection);
    let mut subscriber = RedisSubscriber::connect(config).unwrap();
    // A busy machine can exceed the short timeout, so one successful read is enough.
    until("an idle read succeeds", async || subscriber.receive(1).await == Ok(Vec::new())).await;
}
