//! Missing permissions, which the server reports asynchronously instead of in a reply.

use std::time::Duration;

use outbox_core::{ErrorKind, PublishError, Publisher};
use outbox_fixtures::nats::{client, context};
use outbox_fixtures::wait::guarded;
use outbox_nats::{NatsConfig, NatsPublisher};
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::publisher_suite::{EVENT_TYPE, ordered};
use outbox_testkit::services::nats::Version;

use crate::fixture::{
    assert_all_ok, error, events, new_config, private_server_with, publish, publish_until_diagnosed, round_trip,
    test_on_each_version,
};

test_on_each_version!(
    denied_subject_fails_only_its_events_until_permission_is_granted,
    each_of_many_denied_subjects_fails_without_a_timeout,
    denied_reply_subscription_is_reported_as_misconfigured_until_permission_is_granted,
);

/// A timeout longer than the test, so a call that returns cannot have waited for it.
const HOUR: Duration = Duration::from_secs(3600);

fn users(publish: &str, subscribe: &str) -> String {
    format!(
        "authorization {{ users: [\n\
           {{ user: admin, password: a }}\n\
           {{ user: relay, password: r, permissions: {{ publish: [{publish}], subscribe: [{subscribe}] }} }}\n\
         ] }}\n"
    )
}

async fn create_stream(url: &str) {
    let options = async_nats::ConnectOptions::with_user_and_password("admin".into(), "a".into());
    let jetstream = context(url, options).await;
    let config = async_nats::jetstream::stream::Config {
        name: "ALL".into(),
        subjects: vec!["orders.>".into(), "billing.>".into()],
        ..Default::default()
    };
    jetstream.create_stream(config).await.unwrap();
}

fn config(url: &str) -> NatsConfig {
    new_config(url, "{aggregate_type}.{event_type}").with_user_and_password("relay", "r")
}

async fn denied_subject_fails_only_its_events_until_permission_is_granted(version: Version) {
    let inbox = "\"_INBOX.>\"";
    let mut server = private_server_with(version, &users("\"orders.>\"", inbox));
    create_stream(&server.url()).await;
    let publisher = NatsPublisher::connect(config(&server.url()).with_confirm_timeout(HOUR)).unwrap();
    publisher.check().await.unwrap(); // succeeds even without access to the JetStream API
    let mut batch = events(300);
    batch.iter_mut().for_each(|event| event.aggregate_type = "orders".into());
    batch.iter_mut().step_by(3).for_each(|event| event.aggregate_type = "billing".into());
    let outcomes = publish(&publisher, &batch).await;
    for (event, outcome) in batch.iter().zip(&outcomes) {
        assert_eq!(outcome.is_ok(), event.aggregate_type == "orders", "{outcome:?}");
        if let Err(error) = outcome {
            let topic = format!("billing.{EVENT_TYPE}");
            assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some(topic.as_str())));
            assert!(error.report().to_lowercase().contains("permissions violation for publish"), "{error:?}");
        }
    }

    tokio::task::block_in_place(|| server.reload(&users("\"orders.>\", \"billing.>\"", inbox))).unwrap();
    crate::fixture::until(|| async { publish(&publisher, &batch).await.iter().all(Result::is_ok) }).await;
}

/// The client library drops most denials of such a burst.
async fn each_of_many_denied_subjects_fails_without_a_timeout(version: Version) {
    let server = private_server_with(version, &users("\"orders.>\", \"$JS.API.>\"", "\">\""));
    create_stream(&server.url()).await;
    let publisher = NatsPublisher::connect(config(&server.url()).with_confirm_timeout(HOUR)).unwrap();

    for is_ordered in [false, true] {
        let mut batch = events(1_000);
        for (number, event) in batch.iter_mut().enumerate() {
            event.aggregate_type = if number % 10 == 0 { "orders" } else { "billing" }.into();
            event.aggregate_id = format!("{is_ordered}{number}");
            event.event_type = format!("type{number}");
        }

        let batch = if is_ordered { ordered(&batch) } else { batch };
        let call = publisher.publish(&batch);
        let outcomes = guarded("every event has an outcome", call).await.into_outcomes(batch.len());

        for (event, outcome) in batch.iter().zip(&outcomes) {
            let expected = (event.aggregate_type == "billing").then_some(ErrorKind::Misconfigured);
            assert_eq!(outcome.as_ref().err().map(PublishError::kind), expected, "{outcome:?}");
        }
    }
}

async fn denied_reply_subscription_is_reported_as_misconfigured_until_permission_is_granted(version: Version) {
    let all = "\">\"";
    let mut server = private_server_with(version, &users(all, "\"nothing\""));
    create_stream(&server.url()).await;
    let publisher = NatsPublisher::connect(config(&server.url())).unwrap();
    let mut batch = events(20);
    batch.iter_mut().for_each(|event| event.aggregate_type = "orders".into());
    for _ in 0..2 {
        let check = publisher.check().await.unwrap_err();
        assert_eq!((check.kind(), check.topic()), (ErrorKind::Misconfigured, None), "{}", check.report());
        assert!(check.report().to_lowercase().contains("permissions violation for subscription"));
        for outcome in publish(&publisher, &batch).await {
            let error = error(&outcome);
            assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, None), "{}", error.report());
        }
    }
    tokio::task::block_in_place(|| server.reload(&users(all, "\"_INBOX.>\""))).unwrap();
    publisher.check().await.unwrap();
    assert_all_ok(&publish(&publisher, &batch).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_failure_is_reported_as_unavailable_without_the_password() {
    let server = private_server_with(Version::New, &users("\">\"", "\">\""));
    let wrong = [
        new_config(server.url().replace("://", "://relay:hunter2@"), "x"),
        new_config(server.url(), "x").with_token("hunter2"),
        new_config(server.url(), "x"),
    ];
    for config in wrong {
        let publisher = NatsPublisher::connect(config).unwrap();
        let check = publisher.check().await.unwrap_err();
        assert_eq!(check.kind(), ErrorKind::Unavailable, "{}", check.report());
        assert!(check.report().contains("authorization violation"), "{}", check.report());
        let outcomes = publish(&publisher, &events(1)).await;
        let error = error(&outcomes[0]);
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.report());
        for text in [error.report(), format!("{error:?}"), check.report(), format!("{publisher:?}")] {
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}

/// Without permission to look up streams, the publisher cannot detect that no stream captures the subject. The event is
/// unconfirmed and its topic is paused, so no attempt is used.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_stream_lookup_pauses_the_topic_and_names_the_permission() {
    let server = private_server_with(Version::New, &users("\"orders.>\"", "\"_INBOX.>\""));
    let options = async_nats::ConnectOptions::with_user_and_password("admin".into(), "a".into());
    let listener = client(&server.url(), options).await;
    let _listens = listener.subscribe("orders.>").await.unwrap();
    round_trip(&listener).await;
    let short = config(&server.url()).with_confirm_timeout(Duration::from_millis(500));
    let publisher = NatsPublisher::connect(short).unwrap();
    let mut batch = events(1);
    batch[0].aggregate_type = "orders".into();
    let outcomes = publish_until_diagnosed(&publisher, &batch).await;
    let error = error(&outcomes[0]);
    assert_eq!(error.kind(), ErrorKind::Unconfirmed, "{}", error.report());
    assert_eq!(error.topic(), Some(&*publisher.topic(&batch[0])));
    assert!(error.report().contains("allow this user to publish on `$JS.API.STREAM.NAMES`"));
}

/// With an auth callout, only a new connection gets new permissions.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn connection_is_replaced_while_a_subject_stays_denied_and_other_events_do_not_notice() {
    let server = private_server_with(Version::New, &users("\"orders.>\"", "\"_INBOX.>\""));
    create_stream(&server.url()).await;
    let proxy = FaultProxy::start(format!("127.0.0.1:{}", server.port())).await.unwrap();
    let publisher = NatsPublisher::connect(config(&proxy.url_for(&server.url())).with_confirm_timeout(HOUR)).unwrap();

    crate::fixture::until(|| async {
        let mut batch = events(2);
        batch[0].aggregate_type = "billing".into();
        batch[1].aggregate_type = "orders".into();
        let outcomes = publish(&publisher, &batch).await;

        assert_eq!(error(&outcomes[0]).kind(), ErrorKind::Misconfigured);
        assert_all_ok(&outcomes[1..]);
        proxy.accepted() >= 2
    })
    .await;
}
