//! Creating and inspecting a topic and its subscriptions.

use outbox_core::{BrokerObject, ObjectState, Provision, Publisher as _};
use outbox_fixtures::publishing::{events, publish, until};
use outbox_fixtures::pubsub::{Topic, shared_url};
use outbox_fixtures::webhook::Reply;
use outbox_pubsub::PubSubPublisher;
use serde_json::json;

use crate::fixture::{Stub, config, refusal};

fn states(objects: &[BrokerObject]) -> Vec<(&str, ObjectState)> {
    objects.iter().map(|object| (object.kind, object.state)).collect()
}

fn risks(objects: &[BrokerObject]) -> Vec<String> {
    objects.iter().flat_map(|object| object.risks.iter().map(|risk| format!("{}: {risk}", object.kind))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn creates_the_topic_and_an_ordered_subscription_once() {
    let topic = Topic::named(&shared_url());
    let config = config(&topic.endpoint, &topic.name).with_subscription(&topic.name);
    let publisher = PubSubPublisher::connect(config).unwrap();

    let steps = [
        (Provision::Inspect, ObjectState::Missing),
        (Provision::Grow, ObjectState::Missing),
        (Provision::Create, ObjectState::Created),
        (Provision::Create, ObjectState::Exists),
    ];
    for (mode, state) in steps {
        let objects = publisher.provision(mode).await.unwrap();
        assert_eq!(states(&objects), [("topic", state), ("subscription", state)], "{mode:?}");
        assert_eq!(risks(&objects), [""; 0]);
    }

    publish(&publisher, &events(1)).await.remove(0).unwrap();
    assert_eq!(topic.take().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_without_a_subscription_waits_and_a_subscription_without_ordering_is_reported() {
    let topic = Topic::named(&shared_url());
    let publisher = PubSubPublisher::connect(config(&topic.endpoint, &topic.name)).unwrap();

    topic.create_without_subscription().await;
    let found = publisher.provision(Provision::Inspect).await.unwrap();
    assert_eq!(risks(&found), [""; 0]);
    assert!(found[0].differences.concat().starts_with("it has no subscription"), "{found:?}");

    let batch = events(1);
    let held = publish(&publisher, &batch).await.remove(0).unwrap_err();
    assert!(held.report().contains("no subscription and no retention"), "{held}");

    topic.subscribe(json!({})).await;
    until(|| async { publish(&publisher, &batch).await[0].is_ok() }).await;
    assert_eq!(topic.take().await.len(), 1);
    let found = risks(&publisher.provision(Provision::Inspect).await.unwrap());
    assert!(matches!(&found[..], [risk] if risk.starts_with("subscription: it has no message ordering")), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_topics_first_subscriptions_get_its_earlier_events() {
    let stub = Stub::start(|call| match call.line.as_str() {
        "GET topics/used/subscriptions" => {
            Reply::text(200, r#"{"subscriptions": ["projects/outbox-tests/subscriptions/old"]}"#)
        }
        line if line.starts_with("GET subscriptions/") => refusal(404, "NOT_FOUND"),
        _ => Reply::text(200, "{}"),
    })
    .await;

    for (topic, subscription) in [("unused", "first"), ("used", "second")] {
        let config = config(&stub.endpoint, topic).with_subscription(subscription);
        PubSubPublisher::connect(config).unwrap().provision(Provision::Create).await.unwrap();
    }

    let seeks: Vec<String> =
        stub.calls().into_iter().map(|call| call.line).filter(|line| line.ends_with(":seek")).collect();
    assert_eq!(seeks, ["POST subscriptions/first:seek"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn disabled_api_is_reported_in_the_words_of_the_service() {
    const DISABLED: &str = r#"{"error": {"status": "PERMISSION_DENIED", "details": [{"reason": "SERVICE_DISABLED"}],
                               "message": "Enable it by visiting https://console.example"}}"#;
    let stub = Stub::start(|_| Reply::text(403, DISABLED)).await;

    for mode in [Provision::Inspect, Provision::Create] {
        let error = stub.publisher("orders").provision(mode).await.unwrap_err().to_string();
        assert!(error.contains("https://console.example") && !error.contains("roles/"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn account_that_may_not_read_the_topic_learns_whether_it_may_publish() {
    let stub = Stub::start(|call| match call.line.as_str() {
        "POST topics/allowed:testIamPermissions" => Reply::text(200, call.body.to_string()),
        "POST topics/denied:testIamPermissions" => Reply::text(200, "{}"),
        _ => refusal(403, "PERMISSION_DENIED"),
    })
    .await;

    let allowed = stub.publisher("allowed").provision(Provision::Inspect).await.unwrap();
    assert_eq!(states(&allowed), [("topic", ObjectState::Unknown)]);
    assert_eq!(risks(&allowed), [""; 0]);

    let denied = stub.publisher("denied").provision(Provision::Inspect).await.unwrap();
    assert!(risks(&denied).concat().contains("lacks pubsub.topics.publish"), "{denied:?}");

    let error = stub.publisher("allowed").provision(Provision::Create).await.unwrap_err();
    assert!(error.to_string().contains("roles/pubsub.editor"), "{error}");
}
