//! Missing topics, topic templates and the permissions of the health check.

use outbox_core::{ErrorKind, Publisher as _};
use outbox_fixtures::publishing::{error, events, publish, until};
use outbox_fixtures::sns::{Kind, RAW};
use outbox_sns::SnsPublisher;

use crate::fixture::{Stub, Topic, config, is_publish, refusal, success};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reports_a_missing_topic() {
    let topic = Topic::create(Kind::Standard).await;
    topic.subscribe(&[RAW]).await;
    topic.publisher().check().await.unwrap();
    let missing = SnsPublisher::connect(config(&topic.endpoint, &format!("{}-missing", topic.arn))).unwrap();
    assert_eq!(missing.check().await.unwrap_err().kind(), ErrorKind::Misconfigured);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_wait_until_the_topic_has_a_subscription() {
    let topic = Topic::create(Kind::Standard).await;
    let publisher = topic.publisher();
    let batch = events(1);

    assert!(publisher.check().await.unwrap_err().report().contains("no confirmed subscription"));
    let outcomes = publish(&publisher, &batch).await;
    assert_eq!(
        (error(&outcomes[0]).kind(), error(&outcomes[0]).topic()),
        (ErrorKind::Misconfigured, Some(&*topic.arn))
    );

    let queue = topic.subscribe(&[RAW]).await;
    until(|| async { publish(&publisher, &batch).await[0].is_ok() }).await;
    assert_eq!(topic.take(&queue).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_topic_of_a_template_does_not_affect_other_topics() {
    let topic = Topic::create(Kind::Standard).await;
    let queue = topic.subscribe(&[RAW]).await;
    let (prefix, name) = topic.arn.rsplit_once(':').unwrap();
    let publisher = SnsPublisher::connect(config(&topic.endpoint, &format!("{prefix}:{{event_type}}"))).unwrap();
    publisher.check().await.unwrap();
    let mut batch = events(3);
    name.clone_into(&mut batch[0].event_type);
    name.clone_into(&mut batch[2].event_type);
    let outcomes = publish(&publisher, &batch).await;
    assert!(outcomes[0].is_ok() && outcomes[2].is_ok(), "{outcomes:?}");
    assert_eq!(error(&outcomes[1]).kind(), ErrorKind::Misconfigured);
    assert_eq!(error(&outcomes[1]).topic(), Some(&*publisher.topic(&batch[1])));
    assert_eq!(topic.take(&queue).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_passes_for_a_role_that_may_only_publish() {
    let stub =
        Stub::start(|request| if is_publish(request) { success(request) } else { refusal(403, "AuthorizationError") });
    let stub = stub.await;
    let publisher = stub.publisher("orders");
    publisher.check().await.unwrap();
    assert!(publish(&publisher, &events(1)).await[0].is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_fails_with_invalid_credentials() {
    let stub = Stub::start(|_| refusal(403, "InvalidClientTokenId")).await;
    for name in ["orders", "{event_type}"] {
        assert_eq!(stub.publisher(name).check().await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
}
