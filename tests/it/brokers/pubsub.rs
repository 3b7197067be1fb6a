//! The binary with Pub/Sub: its URL, the emulator's variable, Google's client and Application Default Credentials.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use outbox_fixtures::pubsub::{PROJECT, Topic, shared_url};
use outbox_fixtures::tls::acceptor;
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_testkit::certificates::{Authority, Validity};
use outbox_testkit::services::{process, pubsub, require};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::{JoinSet, block_in_place};

use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::until;
use crate::fixtures::relay::RelayConfig;

/// Keeps Google's library on loopback, should it ever look for a metadata server.
const NO_METADATA: (&str, &str) = ("GCE_METADATA_HOST", "127.0.0.1:1");

/// Inserts 20 versions of each of three orders.
const INSERT: &str = "
    INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', id::text, 'order.changed', json_build_object('version', version)
      FROM generate_series(1, 20) AS version, generate_series(1, 3) AS id ORDER BY version";

fn output(command: &mut Command) -> String {
    String::from_utf8(block_in_place(|| process::run(command)).unwrap().stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn google_client_reads_inserted_events_in_order() {
    let topic = Topic::named(&shared_url());
    let name = &topic.name;
    let variables = [("PUBSUB_EMULATOR_HOST", authority(&topic.endpoint)), NO_METADATA];
    let db = Database::shared("pubsub_client");
    let url = format!("pubsub://{PROJECT}?topic={name}");
    let call = |url: &str, arguments: &[&str]| {
        let config = RelayConfig::new(&db.url()).with("route.0.url", url);
        output(config.command(arguments, &std::env::temp_dir()).envs(variables))
    };

    call(&url, &["provision", "--apply"]);
    assert!(call(&url, &["check", "--connect"]).contains("it has no subscription"));
    call(&format!("{url}&subscriptions={name}"), &["provision", "--apply"]);
    assert!(!call(&url, &["check", "--connect"]).contains("subscription"));

    db.psql(INSERT);
    let relay = RelayConfig::new(&db.url()).with("route.0.url", &url).start_with(&variables).await;
    until("the outbox is empty", async || db.count("events").await == 0).await;
    assert_eq!(relay.stop().await, Some(0));

    let mut python = require("google-client", block_in_place(|| pubsub::python_client(&|_| ())));
    python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("it/brokers/pubsub_subscriber.py"));
    python.args([&format!("projects/{PROJECT}/subscriptions/{name}"), "60"]).envs(variables);

    let mut versions: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    for line in output(&mut python).lines() {
        let message: Value = line.parse().unwrap();
        assert_eq!(message["attributes"]["event-type"], "order.changed");
        let key = message["key"].as_str().unwrap().to_owned();
        versions.entry(key).or_default().push(message["data"]["version"].as_i64().unwrap());
    }
    assert_eq!(versions, ["1", "2", "3"].map(|key| (key.to_owned(), Vec::from_iter(1..=20))).into());
}

/// Mocks Google's token endpoint, which accepts two refresh tokens, and the API, which accepts only one of their tokens.
fn google(request: &hyper::Request<bytes::Bytes>) -> Reply {
    let body = String::from_utf8_lossy(request.body());

    if request.uri().path() == "/token" {
        if body.contains("auth/pubsub") {
            return Reply::text(400, r#"{"error": "invalid_scope"}"#);
        }
        let Some(kind) = ["good", "stale"].into_iter().find(|kind| body.contains(&format!("secret-{kind}"))) else {
            return Reply::text(400, r#"{"error": "invalid_grant"}"#);
        };
        let token =
            json!({ "access_token": format!("secret-token-{kind}"), "expires_in": 3600, "token_type": "Bearer" });
        return Reply::text(200, token.to_string());
    }

    if request.headers().get("authorization").is_none_or(|value| value != "Bearer secret-token-good") {
        return Reply::text(401, r#"{"error": {"status": "UNAUTHENTICATED", "message": "invalid credentials"}}"#);
    }
    if request.uri().path().ends_with("/subscriptions") {
        return Reply::text(200, r#"{"subscriptions": ["billing"]}"#);
    }
    Reply::text(200, json!({ "messageIds": vec!["1"; body.matches("orderingKey").count()] }).to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_if_the_account_may_not_publish() {
    let api = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let endpoint = format!("http://{}", api.local_addr().unwrap());
    let mut servers = JoinSet::new();
    servers.spawn(serve(api, None, Options::default(), |request| match request.uri().path().rsplit('/').next() {
        Some("allowed:testIamPermissions") => Reply::text(200, r#"{"permissions": ["pubsub.topics.publish"]}"#),
        Some("missing:testIamPermissions") => Reply::text(200, "{}"),
        _ => Reply::text(403, r#"{"error": {"status": "PERMISSION_DENIED", "message": "User not authorized"}}"#),
    }));
    let db = Database::shared("pubsub_denied");

    for (topic, code, text) in
        [("allowed", 0, "reachable"), ("missing", 1, "the topic does not exist"), ("denied", 1, "User not authorized")]
    {
        // After a timeout, the permission would count as unknown.
        let url = format!("pubsub://{PROJECT}?topic={topic}&endpoint_url={endpoint}&request_timeout=1m");
        let mut command = RelayConfig::new(&db.url())
            .with("route.0.url", &url)
            .with("relay.publish_timeout", "3m")
            .command(&["check", "--connect"], &std::env::temp_dir());
        let done = block_in_place(|| command.envs([NO_METADATA]).output()).unwrap();

        let report = String::from_utf8(done.stdout).unwrap();
        assert_eq!(done.status.code(), Some(code), "{report}");
        assert!(report.lines().any(|line| line.starts_with("broker") && line.contains(text)), "{report}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_reports_bad_default_credentials_and_picks_up_replaced_ones() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new();
    let ca_file = dir.path().join("ca.pem");
    fs::write(&ca_file, ca.pem()).unwrap();

    let api = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let tokens = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let api_url = format!("https://{}", api.local_addr().unwrap());
    let token_url = format!("http://{}/token", tokens.local_addr().unwrap());
    let tls = acceptor(&ca.issue("127.0.0.1", Validity::Valid), None);
    let mut servers = JoinSet::new();
    servers.spawn(serve(api, Some(tls), Options::default(), |request| google(&request)));
    servers.spawn(serve(tokens, None, Options::default(), |request| google(&request)));

    let db = Database::shared("pubsub_credentials");
    db.psql(INSERT);
    let file = dir.path().join("credentials.json");
    let relay = RelayConfig::new(&db.url())
        .with("route.0.url", &format!("pubsub://{PROJECT}?topic=orders&endpoint_url={api_url}"))
        .with("route.0.pubsub.ca_file", ca_file.to_str().unwrap())
        .start_with(&[("GOOGLE_APPLICATION_CREDENTIALS", file.to_str().unwrap()), NO_METADATA])
        .await;

    let write_credentials = |refresh_token: &str| {
        let user = json!({
            "type": "authorized_user",
            "client_id": "id",
            "client_secret": "secret-of-client",
            "refresh_token": refresh_token,
            "token_uri": token_url,
        });
        fs::write(&file, user.to_string()).unwrap();
    };
    let reports = async |reason: &str| until(reason, async || relay.reason().await.contains(reason)).await;

    reports("is missing or unreadable").await;
    write_credentials("secret-revoked");
    reports("invalid_grant").await;
    write_credentials("secret-stale");
    reports("UNAUTHENTICATED").await;
    write_credentials("secret-good");

    until("the outbox is empty", async || db.count("events").await == 0).await;
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    assert!(!relay.log_text().contains("secret-"), "{}", relay.log_text());
    assert_eq!(relay.stop().await, Some(0));
}
