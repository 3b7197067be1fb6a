//! Errors name the ACL or topic setting to change.

use krafka::error::ErrorCode;
use krafka::testing::{ApiKey, Control, FakeBroker};

use crate::fixture::{connect, events, new_config, publish};

async fn report(api: ApiKey, code: ErrorCode) -> String {
    let broker = FakeBroker::start().await.unwrap();
    assert!(broker.create_topic("orders", 1));
    broker.on(api, move |_| Control::Error(code));
    let publisher = connect(new_config(broker.bootstrap_servers()).with_topic("orders"));
    publish(&publisher, &events(1)).await.remove(0).unwrap_err().report()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authorization_error_suggests_granting_the_write_acl() {
    for (api, code) in [
        (ApiKey::InitProducerId, ErrorCode::ClusterAuthorizationFailed),
        (ApiKey::Produce, ErrorCode::TopicAuthorizationFailed),
    ] {
        let report = report(api, code).await;
        assert!(report.contains("grant WRITE") && !report.contains("idempotent(false)"), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_too_large_error_names_the_max_message_bytes_setting_of_the_topic() {
    let report = report(ApiKey::Produce, ErrorCode::MessageTooLarge).await;
    assert!(report.contains("max.message.bytes") && !report.contains("max_message_bytes"), "{report}");
}
