//! Health checks need no more permissions or APIs than publishing.

use std::time::Duration;

use krafka::testing::{ApiKey, Control};
use outbox_core::{ErrorKind, Publisher};

use crate::fixture::managed::Managed;
use crate::fixture::{connect, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_check_succeeds_when_describe_cluster_is_denied() {
    let mock = Managed::start().await;
    mock.broker.set_api_versions(ApiKey::DescribeCluster, 0, 0);
    let publisher = connect(mock.config().with_topic("{aggregate_type}"));
    publisher.check().await.unwrap();
    publisher.check().await.unwrap();
    assert_eq!(mock.broker.request_count(ApiKey::InitProducerId), 1, "the denial must not end the session");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_check_falls_back_to_a_metadata_request_if_the_broker_lacks_describe_cluster() {
    let mock = Managed::start().await;
    let publisher = connect(mock.config().with_topic("{aggregate_type}").with_connect_timeout(Duration::from_secs(1)));
    until(|| async { publisher.check().await.is_ok() }).await;
    assert!(!mock.broker.delete_topic("outbox-health-check"), "the probe must not create its topic");
    mock.broker.on(ApiKey::Metadata, |_| Control::Silence);
    assert_eq!(publisher.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
}
