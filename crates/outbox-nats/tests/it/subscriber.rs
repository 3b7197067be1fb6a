//! The subscriber's limits, filters and starting position.

use std::time::Duration;

use async_nats::ConnectOptions;
use async_nats::jetstream::Context;
use outbox_core::{Delivery, MAX_RECEIVE_BYTES, Origin, Position, Subscriber};
use outbox_fixtures::nats::{context, private_server_with, set_stream, shared_url};
use outbox_fixtures::wait::guarded;
use outbox_nats::{NatsSubscriber, NatsSubscriberConfig};
use outbox_testkit::services::nats::Version;
use outbox_testkit::subscriber_suite::receive_raw;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use uuid::Uuid;

use crate::fixture::{subscriber_config, test_on_each_version, until};

test_on_each_version!(
    start_from_now_skips_only_messages_before_the_first_start,
    header_that_the_client_cannot_parse_is_undecodable_and_can_be_acknowledged,
    carriage_return_in_a_header_becomes_a_space,
    work_queue_and_filter_outside_the_stream_are_reported,
);

/// A stream whose only subject is its name.
struct Stream {
    context: Context,
    config: NatsSubscriberConfig,
}

impl Stream {
    async fn create(url: &str, mut settings: Value) -> Self {
        let name = format!("s{}", Uuid::now_v7().simple());
        let context = context(url, ConnectOptions::new()).await;
        settings["name"] = json!(name);
        set_stream(&context, "CREATE", &settings).await;
        Self { context, config: subscriber_config(url, &name) }
    }

    async fn send(&self, body: &str) {
        self.context.publish(self.config.stream.clone(), body.to_owned().into()).await.unwrap().await.unwrap();
    }

    fn filtered(&self, filter: &str) -> NatsSubscriber {
        NatsSubscriber::connect(self.config.clone().with_filter_subject(filter)).unwrap()
    }

    fn subscriber(&self) -> NatsSubscriber {
        NatsSubscriber::connect(self.config.clone()).unwrap()
    }

    /// Receives a batch with a new subscriber that does not acknowledge it, and returns its length.
    async fn abandon_batch(&self) -> usize {
        let mut subscriber = self.subscriber();
        guarded("a message arrives", async {
            loop {
                let batch = subscriber.receive(9).await.unwrap();
                if !batch.is_empty() {
                    return batch.len();
                }
            }
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_inherits_a_lower_max_ack_pending() {
    let settings = json!({ "consumer_limits": { "max_ack_pending": 2 } });
    let stream = Stream::create(&shared_url(Version::New), settings).await;
    for body in ["1", "2", "3"] {
        stream.send(body).await;
    }
    assert_eq!(receive_raw(&mut stream.subscriber(), 3).await[2].body, "3");
}

async fn start_from_now_skips_only_messages_before_the_first_start(version: Version) {
    let mut stream = Stream::create(&shared_url(version), json!({})).await;
    stream.config = stream.config.with_start_from_now();
    stream.send("old").await;
    assert!(stream.subscriber().receive(9).await.unwrap().is_empty());
    stream.send("first").await;
    assert_eq!(stream.abandon_batch().await, 1);
    stream.send("second").await;
    assert_eq!(receive_raw(&mut stream.subscriber(), 2).await[0].body, "first");
}

async fn header_that_the_client_cannot_parse_is_undecodable_and_can_be_acknowledged(version: Version) {
    let url = shared_url(version);
    let mut stream = Stream::create(&url, json!({ "subjects": [format!("odd{}.*", Uuid::now_v7().simple())] })).await;
    let info = stream.context.get_stream(&stream.config.stream).await.unwrap();
    let subject = info.cached_info().config.subjects[0].replace('*', "wanted");
    stream.config = stream.config.with_filter_subject(&subject);
    // The header makes the client drop its connection, so the first pull lasts until this timeout.
    stream.config.connection.connect_timeout = Duration::from_secs(15);
    let mut raw = TcpStream::connect(url.trim_start_matches("nats://")).await.unwrap();
    let head = format!("CONNECT {{\"headers\":true}}\r\nHPUB {subject} 20 23\r\n");
    let odd = b"NATS/1.0\r\na: b\xfcc\r\n\r\nodd\r\n";
    let other = subject.replace("wanted", "other");
    let tail = format!("PUB {other} 0\r\n\r\n");
    raw.write_all(&[head.as_bytes(), odd, tail.as_bytes()].concat()).await.unwrap();
    let mut subscriber = stream.subscriber();
    let [message] = &receive_raw(&mut subscriber, 1).await[..] else { panic!("one message matches the filter") };
    assert!(message.body == "odd" && message.reason.contains("not valid in NATS"), "{message:?}");
    until(|| async { info.consumer_info("test").await.unwrap().num_ack_pending == 0 }).await;
}

async fn carriage_return_in_a_header_becomes_a_space(version: Version) {
    let url = shared_url(version);
    let stream = Stream::create(&url, json!({})).await;
    let subject = &stream.config.stream;
    let mut raw = TcpStream::connect(url.trim_start_matches("nats://")).await.unwrap();
    let message = format!("HPUB {subject} 20 23\r\nNATS/1.0\r\na: b\rc\r\n\r\nodd\r\n");
    raw.write_all(format!("CONNECT {{\"headers\":true}}\r\n{message}").as_bytes()).await.unwrap();

    // No receive may fail, as it would if the client lost its connection.
    let mut subscriber = stream.subscriber();
    let receiving = async {
        loop {
            if let Some(delivery) = subscriber.receive(1).await.unwrap().pop() {
                return delivery;
            }
        }
    };
    let Delivery::Undecodable(message) = guarded("the message arrives", receiving).await else {
        panic!("no event was sent")
    };

    assert_eq!(message.headers.get("a").map(String::as_str), Some("b c"), "{message:?}");
    assert_eq!(message.body, "odd");
}

/// Asserts that checking and receiving both fail with this cause.
async fn assert_refused(subscriber: &mut NatsSubscriber, cause: &str) {
    for error in [subscriber.check_subscription().await.unwrap_err(), subscriber.receive(1).await.unwrap_err()] {
        assert!(error.to_string().contains(cause), "{error}");
    }
}

fn unique_subjects() -> [String; 3] {
    std::array::from_fn(|_| format!("t{}", Uuid::now_v7().simple()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_of_filters_receives_each_subject_and_a_later_change_is_reported() {
    let [a, b, other] = unique_subjects();
    let stream = Stream::create(&shared_url(Version::New), json!({ "subjects": [a, b, other] })).await;
    for subject in [&a, &other, &b] {
        stream.context.publish(subject.clone(), "body".into()).await.unwrap().await.unwrap();
    }
    let messages = receive_raw(&mut stream.filtered(&format!("{a},{b}")), 2).await;
    let origins: Vec<_> = messages.into_iter().map(|message| message.origin).collect();
    assert_eq!(origins, [Origin::new(&a, "1"), Origin::new(&b, "3")]);

    stream.filtered(&format!("{b},{a}")).check_subscription().await.unwrap();
    assert_refused(&mut stream.filtered(&a), "but filter_subject selects").await;
    assert_refused(&mut stream.subscriber(), "but filter_subject is no longer set").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_of_filters_is_refused_on_old_nats_which_would_ignore_it() {
    let subjects = unique_subjects();
    let stream = Stream::create(&shared_url(Version::Old), json!({ "subjects": subjects })).await;
    assert_refused(&mut stream.filtered(&subjects.join(",")), "needs nats-server 2.10").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_consumer_may_have_its_own_filter_but_not_a_list_as_one_subject() {
    let subjects = unique_subjects();
    let list = subjects.join(",");
    let stream = Stream::create(&shared_url(Version::New), json!({ "subjects": subjects })).await;
    let name = &stream.config.stream;
    let config = json!({ "durable_name": "test", "ack_policy": "all", "filter_subject": list });
    let request = json!({ "stream_name": name, "config": config });
    let created: Value =
        stream.context.request(format!("CONSUMER.DURABLE.CREATE.{name}.test"), &request).await.unwrap();
    assert_eq!(created["name"], "test", "{created}");
    stream.subscriber().check_subscription().await.unwrap();
    assert_refused(&mut stream.filtered(&list), "but filter_subject selects").await;
}

async fn work_queue_and_filter_outside_the_stream_are_reported(version: Version) {
    let queue = Stream::create(&shared_url(version), json!({ "retention": "workqueue" })).await;
    assert_refused(&mut queue.subscriber(), "work queue retention").await;
    let stream = Stream::create(&shared_url(version), json!({})).await;
    let error = stream.filtered("misspelled.>").check_subscription().await.unwrap_err();
    assert!(error.to_string().contains("`misspelled.>` matches none"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_that_moves_the_floor_past_other_subjects_leaves_no_hole() {
    let [wanted, other, _] = unique_subjects();
    let stream = Stream::create(&shared_url(Version::New), json!({ "subjects": [wanted, other] })).await;
    for subject in [&wanted, &other, &other] {
        stream.context.publish(subject.clone(), "1".into()).await.unwrap().await.unwrap();
    }
    let mut subscriber = stream.filtered(&wanted);
    receive_raw(&mut subscriber, 1).await;
    subscriber.acknowledge().await.unwrap();
    assert!(subscriber.receive(9).await.unwrap().is_empty());

    let purge = format!("STREAM.PURGE.{}", stream.config.stream);
    let _: Value = stream.context.request(purge, &json!({ "seq": 2 })).await.unwrap();
    let coverage = subscriber.progress().await.unwrap().coverage;
    assert_eq!(coverage.spans[0].from, Position::new(2));
    assert_eq!(coverage.deletions, []);
}

mod slow {
    use outbox_testkit::services::nats::{Binary, Nats, Options};
    use outbox_testkit::services::require;

    use super::*;

    /// Returns the stream's creation time as the server reports it, and its identity as the subscriber does.
    async fn creation_time_and_identity(stream: &Stream) -> (Value, Option<String>) {
        let context = context(&stream.config.connection.url, ConnectOptions::new()).await;
        let info: Value = context.request(format!("STREAM.INFO.{}", stream.config.stream), &json!({})).await.unwrap();
        let progress = stream.subscriber().progress().await.unwrap();
        (info["created"].clone(), progress.logs[0].identity.clone())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "runs with --full"]
    async fn stream_keeps_its_identity_through_an_update_and_restarts_on_nats_2_11() {
        let start = Binary::pinned("2.11.11").and_then(|binary| Nats::launch(binary, Options::default()));
        let mut server = require("nats-2.11", start);
        let stream = Stream::create(&server.url(), json!({})).await;
        server.stop().unwrap();
        server.start_again().unwrap();
        stream.subscriber().receive(1).await.unwrap();
        let (created, identity) = creation_time_and_identity(&stream).await;

        let admin = context(&server.url(), ConnectOptions::new()).await;
        set_stream(&admin, "UPDATE", &json!({ "name": stream.config.stream, "max_msgs": 1_000 })).await;
        server.stop().unwrap();
        server.start_again().unwrap();

        let (created_now, identity_now) = creation_time_and_identity(&stream).await;
        assert_ne!(created_now, created, "this server has the fault");
        assert!(identity.is_some());
        assert_eq!(identity_now, identity);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn message_larger_than_a_batch_is_received_and_replayed() {
        let server = private_server_with(Version::New, "max_payload: 8MB");
        let stream = Stream::create(&server.url(), json!({})).await;
        stream.send(&"x".repeat(MAX_RECEIVE_BYTES + 1)).await;
        assert_eq!(stream.abandon_batch().await, 1);
        stream.send("next").await;
        let messages = receive_raw(&mut stream.subscriber(), 2).await;
        assert_eq!((messages[0].body.len(), messages[1].body.len()), (MAX_RECEIVE_BYTES + 1, 4));
    }
}
