//! The subscriber's paging, starting position and checks, and other producers' entries.

use outbox_core::{KnownUse, ObjectState, Origin, Position, Provision, Subscriber};
use outbox_fixtures::publishing::LONG_TIMEOUT;
use outbox_fixtures::redis::{command, shared_url, unique_name};
use outbox_redis::{RedisSubscriber, RedisSubscriberConfig};
use outbox_testkit::subscriber_suite::receive_raw;

fn config(url: &str, stream: &str) -> RedisSubscriberConfig {
    let mut config = RedisSubscriberConfig::new(url, stream, "test");
    config.connection.timeout = LONG_TIMEOUT;
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_spans_pages_of_new_and_pending_entries() {
    let (url, stream) = (shared_url(), unique_name());
    let fill = "for i = 1, 250 do redis.call('XADD', KEYS[1], '*', 'payload', i) end";
    command::<()>(&url, &["EVAL", fill, "1", &stream]).await;
    let mut subscriber = RedisSubscriber::connect(config(&url, &stream)).unwrap();
    assert_eq!(subscriber.receive(500).await.unwrap().len(), 250);
    let bodies: Vec<_> = receive_raw(&mut subscriber, 1).await.into_iter().map(|message| message.body).collect();
    assert_eq!(bodies, (1..=250).map(|number: i32| number.to_string()).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_from_now_skips_only_entries_before_the_first_start() {
    for stream_exists in [true, false] {
        let (url, stream) = (shared_url(), unique_name());
        if stream_exists {
            command::<()>(&url, &["XADD", &stream, "*", "payload", "old"]).await;
        }
        let config = config(&url, &stream).with_start_from_now();
        let subscriber = || RedisSubscriber::connect(config.clone()).unwrap();
        assert!(subscriber().receive(9).await.unwrap().is_empty());
        command::<()>(&url, &["XADD", &stream, "*", "payload", "new"]).await;
        assert_eq!(receive_raw(&mut subscriber(), 1).await[0].body, "new");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provisioning_lets_a_subscriber_start_before_the_first_event() {
    let (url, stream) = (shared_url(), unique_name());
    let mut subscriber = RedisSubscriber::connect(config(&url, &stream)).unwrap();
    for (mode, state) in [
        (Provision::Inspect, ObjectState::Missing),
        (Provision::Create, ObjectState::Created),
        (Provision::Create, ObjectState::Exists),
    ] {
        let objects = subscriber.provision(mode, KnownUse::default()).await.unwrap();
        assert_eq!(objects[0].state, state);
    }

    assert!(subscriber.receive(9).await.unwrap().is_empty());
    command::<()>(&url, &["XADD", &stream, "*", "payload", "first"]).await;
    assert_eq!(receive_raw(&mut subscriber, 1).await[0].body, "first");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_or_pattern_of_streams_is_reported_unless_it_is_a_key() {
    let url = shared_url();
    for suffix in [",refunds", ".*"] {
        let stream = format!("{}{suffix}", unique_name());
        let mut subscriber = RedisSubscriber::connect(config(&url, &stream)).unwrap();
        let error = subscriber.check_subscription().await.unwrap_err();
        assert!(error.to_string().contains("not a list or a pattern"), "{error}");
        command::<()>(&url, &["XADD", &stream, "*", "payload", "1"]).await;
        subscriber.check_subscription().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_entry_keeps_every_field() {
    let (url, stream) = (shared_url(), unique_name());
    let add = r"redis.call('XADD', KEYS[1], '7-1', 'data', '{}', 'metadata', '\129\0', 'caf\233', 'x')";
    command::<()>(&url, &["EVAL", add, "1", &stream]).await;
    let mut subscriber = RedisSubscriber::connect(config(&url, &stream)).unwrap();
    let message = receive_raw(&mut subscriber, 1).await.remove(0);
    assert_eq!(message.headers["data"], "{}");
    assert_eq!(message.headers["caf\u{fffd}"], "x");
    assert_eq!(message.binary_headers["metadata"], b"\x81\0".as_slice());
    assert_eq!(message.all_headers()["0x636166e9"], "x");
    assert!(message.body.is_empty());
    assert_eq!(message.origin, Origin::new(stream, "7-1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_that_a_peer_has_read_show_whether_unread_ones_were_trimmed_before_them() {
    for (added, is_lost) in [(&["2-0"][..], false), (&["2-0", "3-0"], true)] {
        let (url, stream) = (shared_url(), unique_name());
        let mut subscriber = RedisSubscriber::connect(config(&url, &stream)).unwrap();
        let mut peer = RedisSubscriber::connect(config(&url, &stream)).unwrap();
        command::<()>(&url, &["XADD", &stream, "1-0", "payload", "1"]).await;
        assert_eq!(peer.receive(9).await.unwrap().len(), 1);
        peer.acknowledge().await.unwrap();
        subscriber.progress().await.unwrap();

        for id in added {
            command::<()>(&url, &["XADD", &stream, "MAXLEN", "1", id, "payload", "1"]).await;
        }
        assert_eq!(peer.receive(9).await.unwrap().len(), 1);
        assert_eq!(subscriber.receive(9).await.unwrap().len(), 1);

        let coverage = subscriber.coverage();
        assert_eq!(coverage, peer.coverage());
        assert_eq!(coverage.spans[0].from, Position::timed(1, 1));
        assert_eq!(coverage.deletions.iter().any(|deletion| deletion.is_certain), is_lost);
    }
}
