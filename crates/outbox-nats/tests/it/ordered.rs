//! Ordered batches: after any failure, the stream has stored a prefix of each aggregate's events.
//!
//! The publisher sends an event singly after a slow reply or a pause, so a busy machine can add calls. A test that
//! counts on a batch repeats its scenario until it sees one, and asserts the order each time.

use std::time::Duration;

use futures_util::StreamExt as _;
use outbox_core::{Envelope, ErrorKind, Outcome, Payload, PublishError, Publisher};
use outbox_nats::NatsPublisher;
use outbox_testkit::publisher_suite::ordered;
use outbox_testkit::services::nats::Version;
use serde_json::{Value, json};

use crate::fixture::{Namespace, error, events, private_server_with, publish, shared_url, test_on_each_version, until};

test_on_each_version!(stream_without_batch_support_gets_one_event_per_call);

/// Returns events of one aggregate, with payloads of these sizes.
fn aggregate_events(aggregate: &str, sizes: impl IntoIterator<Item = usize>) -> Vec<Envelope> {
    let sizes: Vec<usize> = sizes.into_iter().collect();
    let mut batch = events(i64::try_from(sizes.len()).unwrap());
    for (event, bytes) in batch.iter_mut().zip(sizes) {
        (event.aggregate_id, event.payload) = (aggregate.to_owned(), Payload::bytes("x".repeat(bytes), "text/plain"));
    }
    batch
}

/// Creates or updates the test's stream. `allow_batched` is enabled unless `config` overrides it.
async fn set_stream(namespace: &Namespace, action: &str, mut config: Value) {
    let defaults =
        json!({ "name": namespace.prefix, "subjects": [format!("{}.>", namespace.prefix)], "allow_batched": true });
    for (key, value) in defaults.as_object().unwrap() {
        config.as_object_mut().unwrap().entry(key).or_insert(value.clone());
    }
    outbox_fixtures::nats::set_stream(&namespace.jetstream, action, &config).await;
}

async fn batching(config: Value) -> Namespace {
    let namespace = Namespace::bare(&shared_url(Version::New)).await;
    set_stream(&namespace, "CREATE", config).await;
    namespace
}

async fn in_order(publisher: &dyn Publisher, events: &[Envelope]) -> Vec<Outcome> {
    publisher.publish(&ordered(events)).await.into_outcomes(events.len())
}

/// Publishes ordered batches and resends deferred events, as the relay does, until an event fails. Returns the number
/// of calls, and the failed event's index and error kind.
async fn drain(publisher: &dyn Publisher, events: &[Envelope]) -> (usize, Option<(usize, ErrorKind)>) {
    let (mut calls, mut done) = (0, 0);
    while done < events.len() {
        let outcomes = in_order(publisher, &events[done..]).await;
        let length = outcomes.iter().take_while(|outcome| outcome.is_ok()).count();
        assert!(outcomes[length..].iter().all(Result::is_err), "a later event overtook event {length}");
        (calls, done) = (calls + 1, done + length);
        let failure = outcomes.get(length).map(error).filter(|error| length == 0 || !error.is_deferred());
        if let Some(kind) = failure.map(PublishError::kind) {
            return (calls, Some((done, kind)));
        }
    }
    (calls, None)
}

async fn assert_stored(namespace: &Namespace, expected: &[Envelope]) {
    let stored: Vec<String> = namespace.arrived().await.into_iter().map(|message| message.event_id).collect();
    assert_eq!(stored, expected.iter().map(|event| event.event_id.to_string()).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn hundreds_of_events_are_sent_in_one_batch_only_while_the_stream_allows_batching() {
    until(|| async {
        let namespace = batching(json!({})).await;
        let (publisher, events) = (namespace.publisher(), aggregate_events("one", [300; 705]));
        let (calls, failure) = drain(&publisher, &events[..700]).await;
        assert_eq!(failure, None);
        assert_eq!(publisher.unbatched_streams().await.unwrap(), [""; 0]);

        set_stream(&namespace, "UPDATE", json!({ "allow_batched": false })).await;
        assert_eq!(drain(&publisher, &events[700..]).await, (5, None));
        assert_stored(&namespace, &events).await;
        // One call with a test batch, and one batch.
        calls == 2
    })
    .await;
}

async fn stream_without_batch_support_gets_one_event_per_call(version: Version) {
    let url = shared_url(version);
    let namespace = Namespace::with_stream(&url).await;
    let (publisher, events) = (namespace.publisher(), aggregate_events("one", [300; 5]));
    assert_eq!(drain(&publisher, &events).await, (5, None));
    assert!(!publisher.accepts_ordered_batches(&events[0]));
    assert_eq!(publisher.unbatched_streams().await.unwrap(), [namespace.prefix.as_str()]);
    assert_stored(&namespace, &events).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn later_events_do_not_overtake_a_rejected_event() {
    for (config, kind) in [
        (json!({ "max_msg_size": 20_000 }), ErrorKind::Rejected),
        (json!({ "max_bytes": 60_000, "discard": "new" }), ErrorKind::Throttled),
    ] {
        until(|| async {
            let namespace = batching(config.clone()).await;
            let (publisher, events) =
                (namespace.publisher(), aggregate_events("one", (0..40).map(|at| if at == 30 { 50_000 } else { 300 })));
            let (calls, failure) = drain(&publisher, &events).await;
            assert_eq!(failure, Some((30, kind)));
            assert_stored(&namespace, &events[..30]).await;

            let other = aggregate_events("other", [300; 2]);
            let outcomes = in_order(&publisher, &[&events[30..], &other].concat()).await;
            assert!(outcomes[..10].iter().all(Result::is_err) && outcomes[10].is_ok(), "{outcomes:?}");

            let pipelined = publish(&publisher, &events[30..32]).await;
            assert!(pipelined[0].is_err() && pipelined[1].is_ok(), "without an ordered batch, later events overtake");
            calls == 3
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_that_may_have_been_sent_before_are_not_batched() {
    until(|| async {
        let namespace = batching(json!({})).await;
        let (publisher, events) = (namespace.publisher(), aggregate_events("one", [300; 20]));
        drain(&publisher, &events[..10]).await;
        assert_eq!(drain(&publisher, &events[..10]).await, (10, None));
        let (calls, failure) = drain(&namespace.publisher(), &events).await;
        assert!(calls >= 12 && failure.is_none(), "{calls} calls, {failure:?}");
        assert_stored(&namespace, &events).await;
        // Ten duplicates, one new event and one batch.
        calls == 12
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disabling_ordered_batches_sends_one_event_per_call() {
    let namespace = batching(json!({})).await;
    let publisher = NatsPublisher::connect(namespace.config().with_ordered_batches(false)).unwrap();
    let events = aggregate_events("one", [300; 5]);
    assert_eq!(drain(&publisher, &events).await, (5, None));
    assert!(!publisher.accepts_ordered_batches(&events[0]));
    assert_stored(&namespace, &events).await;
}

/// A core NATS subscriber plays the old leader, which receives messages and never answers.
#[tokio::test(flavor = "multi_thread")]
async fn events_lost_in_a_leader_change_are_resent_singly_without_waiting_for_the_timeout() {
    for ordered_batches in [true, false] {
        let namespace = batching(json!({})).await;
        let config = namespace.config().with_confirm_timeout(Duration::from_secs(3600));
        let publisher = NatsPublisher::connect(config.with_ordered_batches(ordered_batches)).unwrap();
        let (events, stream) = (aggregate_events("one", [300; 10]), &namespace.prefix);
        drain(&publisher, &events[..1]).await;

        let client = namespace.jetstream.client();
        let mut old_leader = client.subscribe(namespace.subject()).await.unwrap();
        set_stream(&namespace, "UPDATE", json!({ "subjects": [format!("{stream}.unused")] })).await;
        let elect = async {
            let first = old_leader.next().await.unwrap();
            // On a slow machine, the aggregate may have been idle for too long to be batched.
            let is_batch = first.reply.unwrap().ends_with("$FI");
            if is_batch {
                old_leader.by_ref().take(4).count().await;
            }
            set_stream(&namespace, "UPDATE", json!({})).await;
            let advisory = format!("$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.{stream}");
            // The publisher subscribes in the background, so repeat the advisory until the event is resent.
            loop {
                client.publish(advisory.clone(), "{}".into()).await.unwrap();
                if tokio::time::timeout(Duration::from_secs(5), old_leader.next()).await.is_ok() {
                    return is_batch;
                }
            }
        };
        let (outcomes, is_batch) = tokio::join!(in_order(&publisher, &events[1..6]), elect);
        assert!(outcomes[0].is_ok() && error(&outcomes[1]).is_deferred(), "{outcomes:?}");
        let (calls, failure) = drain(&publisher, &events[2..]).await;
        assert_eq!(failure, None);
        assert!(!is_batch || calls > 4, "the other four events of the lost batch must be sent singly");
        assert_stored(&namespace, &events).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_leader_stored_as_new_permits_no_batch_under_the_next() {
    let namespace = batching(json!({})).await;
    let publisher = NatsPublisher::connect(namespace.config()).unwrap();
    let events = aggregate_events("one", [300; 2_000]);
    drain(&publisher, &events[..10]).await;
    let advisory = format!("$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.{}", namespace.prefix);
    for pair in events[10..].chunks(2) {
        namespace.jetstream.client().publish(advisory.clone(), "{}".into()).await.unwrap();
        if in_order(&publisher, pair).await[1].as_ref().is_err_and(|error| error.is_deferred()) {
            return;
        }
    }
    panic!("every pair was sent as a batch");
}

mod slow {
    use outbox_testkit::services::process::free_port;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn publisher_sends_single_messages_if_it_may_not_subscribe_to_batch_replies() {
        let permissions = r#"permissions: { subscribe: ["_INBOX.*", "_INBOX.*.*"] }"#;
        let users =
            format!("no_auth_user: relay\nauthorization {{ users: [{{ user: relay, password: x, {permissions} }}] }}");
        let server = private_server_with(Version::New, &users);
        let namespace = Namespace::bare(&server.url()).await;
        set_stream(&namespace, "CREATE", json!({})).await;
        let events = aggregate_events("one", [300; 5]);
        assert_eq!(drain(&namespace.publisher(), &events).await, (5, None));
        assert_stored(&namespace, &events).await;
    }

    /// Publishes as the user `relay`, and asserts that the events are sent singly for this reason.
    async fn assert_sent_singly(namespace: &Namespace, reason: &str) {
        let publisher = NatsPublisher::connect(namespace.config().with_user_and_password("relay", "x")).unwrap();
        let events = aggregate_events("one", [300; 6]);
        assert_eq!(drain(&publisher, &events).await, (6, None));
        assert!(!publisher.accepts_ordered_batches(&events[0]));
        assert_stored(namespace, &events).await;
        let obstacle = publisher.batching_obstacle().await.unwrap().unwrap();
        assert!(obstacle.contains(reason), "{obstacle}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stream_that_is_not_known_to_be_in_the_account_gets_single_messages() {
        let imported = r#"no_auth_user: admin
        accounts {
          STREAMS { jetstream: enabled, users: [{ user: admin, password: x }], exports: [{ service: "shared.>", response_type: stream }] }
          APP { users: [{ user: relay, password: x }], imports: [{ service: { account: STREAMS, subject: "shared.>" } }] }
        }"#;
        let restricted = r#"no_auth_user: admin
        authorization { users: [{ user: admin, password: x }, { user: relay, password: x, permissions: { publish: "shared.>" } }] }"#;
        for (config, reason) in [(imported, "this account has no stream"), (restricted, "$JS.API.STREAM.NAMES")] {
            let server = private_server_with(Version::New, config);
            let namespace = Namespace { prefix: "shared".to_owned(), ..Namespace::bare(&server.url()).await };
            set_stream(&namespace, "CREATE", json!({})).await;
            assert_sent_singly(&namespace, reason).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cluster_gets_short_batches_and_none_without_election_advisories() {
        let users = r#"no_auth_user: admin
            authorization { users: [{ user: admin, password: x },
                                    { user: relay, password: x, permissions: { subscribe: "_INBOX.>" } }] }"#;
        let ports = [(); 2].map(|()| free_port().unwrap());
        let routes = ports.map(|port| format!("nats://127.0.0.1:{port}"));
        let nodes = ports.map(|port| {
            let cluster = format!("cluster {{ name: outbox, listen: 127.0.0.1:{port}, routes: {routes:?} }}");
            private_server_with(Version::New, &format!("{cluster}\n{users}"))
        });
        let (denied, allowed) = (Namespace::bare(&nodes[0].url()).await, Namespace::bare(&nodes[0].url()).await);
        for namespace in [&denied, &allowed] {
            let subjects = [format!("{}.>", namespace.prefix)];
            let config =
                json!({ "name": namespace.prefix, "subjects": subjects, "num_replicas": 2, "allow_batched": true });

            // The cluster ignores requests until it has elected a leader.
            let mut jetstream = namespace.jetstream.clone();
            jetstream.set_timeout(Duration::from_secs(5));
            until(async || {
                let created = jetstream.request(format!("STREAM.CREATE.{}", namespace.prefix), &config).await;
                created.is_ok_and(|response: Value| response["error"].is_null())
            })
            .await;
        }
        assert_sent_singly(&denied, "LEADER_ELECTED").await;

        let (publisher, events) = (allowed.publisher(), aggregate_events("one", [300; 1_500]));
        assert_eq!(publisher.batching_obstacle().await.unwrap(), None);
        let (calls, failure) = drain(&publisher, &events).await;
        assert!((10..100).contains(&calls) && failure.is_none(), "{calls} calls, {failure:?}");
        assert_stored(&allowed, &events).await;
    }
}
