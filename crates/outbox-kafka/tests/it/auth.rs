//! OAUTHBEARER and MSK IAM against loopback mocks.

use krafka::auth::AwsMskIamCredentials;
use outbox_core::{ConfigError, ErrorKind};
use outbox_kafka::{KafkaConfig, KafkaPublisher, SaslMechanism};

use crate::fixture::managed::Managed;
use crate::fixture::{connect, events, publish};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oauthbearer_sends_the_token_and_extensions() {
    let mock = Managed::start().await;
    let publisher = connect(mock.config().with_token("hunter2").with_oauth_extension("logicalCluster", "lkc-1"));
    publish(&publisher, &events(1)).await.remove(0).unwrap();
    mock.assert_received(&["OAUTHBEARER", "n,,\x01auth=Bearer hunter2\x01logicalCluster=lkc-1\x01\x01"]);
    assert!(!format!("{publisher:?}").contains("hunter2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oauth_client_credentials_are_exchanged_for_a_token() {
    let mut mock = Managed::start().await;
    let url = mock.token_endpoint(200, r#"{"access_token":"issued","expires_in":3600}"#).await;
    let config = mock.config().with_oauth_client(url, "relay", "hunter2").with_oauth_scope("kafka");
    publish(&connect(config.with_oauth_extension("pool", "p1")), &events(1)).await.remove(0).unwrap();
    mock.assert_received(&[
        "Basic cmVsYXk6aHVudGVyMg==",
        "grant_type=client_credentials&scope=kafka",
        "auth=Bearer issued\x01pool=p1",
    ]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_oauth_client_credentials_are_reported_as_unavailable_without_the_secret() {
    let mut mock = Managed::start().await;
    let url = mock.token_endpoint(401, r#"{"error":"invalid_client"}"#).await;
    let publisher = connect(mock.config().with_oauth_client(url, "relay", "hunter2"));
    let error = publish(&publisher, &events(1)).await.remove(0).unwrap_err();
    let report = error.report();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{report}");
    assert!(report.contains("invalid_client") && !report.contains("hunter2"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn msk_iam_login_is_signed_with_the_provided_credentials() {
    let mock = Managed::start().await;
    let publisher = KafkaPublisher::connect_with(mock.config().with_aws_msk_iam("eu-west-1"), |region| async move {
        Ok(AwsMskIamCredentials::new("MOCKKEY", "hunter2", region).with_session_token("session"))
    });
    publish(&publisher.unwrap(), &events(1)).await.remove(0).unwrap();
    mock.assert_received(&[
        "AWS_MSK_IAM",
        "MOCKKEY/",
        "/eu-west-1/kafka-cluster/aws4_request",
        r#""x-amz-security-token":"session""#,
    ]);
}

#[test]
fn errors_for_invalid_authentication_settings_name_the_field() {
    let base = || KafkaConfig::new("127.0.0.1:9092");
    for (config, field) in [
        (base().with_token(""), "token"),
        (base().with_token("t").with_oauth_client("https://127.0.0.1/", "id", "s"), "token"),
        (base().with_token("t").with_sasl(SaslMechanism::Plain, "u", "p"), "token"),
        (base().with_token("t").with_oauth_scope("kafka"), "oauth_scope"),
        (base().with_token("t").with_oauth_extension("auth", "x"), "oauth_extensions"),
        (base().with_oauth_client("http://127.0.0.1/", "id", "s"), "oauth_token_url"),
        (base().with_oauth_client("https://u:p@127.0.0.1/", "id", "s"), "oauth_token_url"),
        (base().with_oauth_client("https://127.0.0.1/", "id", ""), "oauth_client_secret"),
        (base().with_aws_msk_iam("eu-west-1"), "sasl"),
    ] {
        let errors = KafkaPublisher::connect(config).unwrap_err();
        assert_eq!(errors.into_iter().map(|error: ConfigError| error.field).collect::<Vec<_>>(), [field]);
    }
}
