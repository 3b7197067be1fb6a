//! The relay binary's OAuth and MSK IAM settings, against loopback mocks with instance metadata disabled.

use std::process::Command;

use outbox_testkit::services::postgres::require_database;
use outbox_testkit::services::{ServiceError, require};
use tokio::task::block_in_place;

use crate::fixture::managed::Managed;

const SECRET: &str = "hunter2";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_oauth_token_is_sent_to_the_broker() {
    let keys = [("SASL", "oauthbearer"), ("TOKEN", SECRET), ("OAUTH_EXTENSIONS", "pool=p1")];
    assert_login(&Managed::start().await, &keys, &["auth=Bearer hunter2\x01pool=p1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_oauth_client_credentials_are_sent_to_the_token_endpoint() {
    let mut mock = Managed::start().await;
    let url = mock.token_endpoint(200, r#"{"access_token":"issued","expires_in":3600}"#).await;
    let keys = [
        ("SASL", "oauthbearer"),
        ("OAUTH_TOKEN_URL", url.as_str()),
        ("OAUTH_CLIENT_ID", "relay"),
        ("OAUTH_CLIENT_SECRET", SECRET),
        ("OAUTH_SCOPE", "kafka"),
    ];
    assert_login(&mock, &keys, &["Basic cmVsYXk6aHVudGVyMg==", "scope=kafka", "auth=Bearer issued"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn msk_iam_signs_with_credentials_from_the_environment() {
    let keys = [("SASL", "aws-msk-iam"), ("AWS_REGION", "eu-west-1")];
    let expected = ["MOCKKEY/", "/eu-west-1/kafka-cluster/aws4_request", r#""x-amz-security-token":"session""#];
    assert_login(&Managed::start().await, &keys, &expected);
}

/// Runs `check --connect` with these `route.kafka` keys and checks what the mock received.
fn assert_login(mock: &Managed, keys: &[(&str, &str)], expected: &[&str]) {
    let binary = std::env::var_os("OUTBOX_RELAY_BIN").ok_or_else(|| ServiceError::new("OUTBOX_RELAY_BIN is not set"));
    let binary = require("relay", binary);
    let db = require_database("kafka_login");
    let home = tempfile::tempdir().unwrap();
    let mut relay = Command::new(binary);
    relay.args(["check", "--connect"]).current_dir(&home).env_clear().env("HOME", home.path()).envs([
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &format!("http://{}", mock.address)),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", "MOCKKEY"),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("AWS_SESSION_TOKEN", "session"),
    ]);
    let ca_file = mock.ca_file.path().to_str().unwrap();
    let connection = [("BROKERS", mock.address.as_str()), ("TOPIC", "orders"), ("TLS", "true"), ("CA_FILE", ca_file)];
    for (key, value) in connection.iter().chain(keys) {
        relay.env(format!("OUTBOX__ROUTE__0__KAFKA__{key}"), value);
    }
    let output = block_in_place(|| relay.output()).unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(text.contains("broker: ok") && !text.contains(SECRET), "{text}");
    mock.assert_received(expected);
}
