//! Errors name the ACL or topic setting to change.

use krafka::error::ErrorCode;
use krafka::testing::{ApiKey, Control, FakeBroker};
use outbox_kafka::KafkaConfig;

use crate::fixture::{connect, events, publish};

async fn report(api: ApiKey, code: ErrorCode) -> String {
    let broker = FakeBroker::start().await.unwrap();
    assert!(broker.create_topic("orders", 1));
    broker.on(api, move |_| Control::Error(code));
    let publisher = connect(KafkaConfig::new(broker.bootstrap_servers()).with_topic("orders"));
    publish(&publisher, &events(1)).await.remove(0).unwrap_err().report()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_acl_suggests_granting_write() {
    for (api, code) in [
        (ApiKey::InitProducerId, ErrorCode::ClusterAuthorizationFailed),
        (ApiKey::Produce, ErrorCode::TopicAuthorizationFailed),
    ] {
        let report = report(api, code).await;
        assert!(report.contains("grant WRITE") && !report.contains("idempotent(false)"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_rejection_names_the_topic_setting() {
    let report = report(ApiKey::Produce, ErrorCode::MessageTooLarge).await;
    assert!(report.contains("max.message.bytes") && !report.contains("max_message_bytes"), "{report}");
}
