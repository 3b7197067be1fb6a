//! The binary with Pub/Sub: its URL, the emulator's variable, Google's client and Application Default Credentials.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use outbox_fixtures::certificates::{Authority, Validity};
use outbox_fixtures::pubsub::{PROJECT, Topic, shared_url};
use outbox_fixtures::tls::acceptor;
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_testkit::services::{process, pubsub, require};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::{JoinSet, block_in_place};

use crate::fixtures::database::{Database, authority};
use crate::fixtures::deadline::until;
use crate::fixtures::polling::until_rows;
use crate::fixtures::relay::{Relay, RelayConfig};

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
        _ => denial(),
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

/// Loopback mocks of the API and of the token endpoint, and a credentials file that names the latter.
struct Mocks {
    dir: TempDir,
    api_url: String,
    token_url: String,
    _servers: JoinSet<()>,
}

impl Mocks {
    async fn start(script: impl Fn(&hyper::Request<bytes::Bytes>) -> Reply + Send + Sync + 'static) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new();
        fs::write(dir.path().join("ca.pem"), ca.pem()).unwrap();

        let api = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let tokens = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let api_url = format!("https://{}", api.local_addr().unwrap());
        let token_url = format!("http://{}/token", tokens.local_addr().unwrap());

        let tls = acceptor(&ca.issue("127.0.0.1", Validity::Valid), None);
        let script = Arc::new(script);
        let mut servers = JoinSet::new();
        for (listener, tls) in [(api, Some(tls)), (tokens, None)] {
            let script = Arc::clone(&script);
            servers.spawn(serve(listener, tls, Options::default(), move |request| script(&request)));
        }
        Self { dir, api_url, token_url, _servers: servers }
    }

    fn write_credentials(&self, refresh_token: &str) {
        let user = json!({
            "type": "authorized_user",
            "client_id": "id",
            "client_secret": "secret-of-client",
            "refresh_token": refresh_token,
            "token_uri": self.token_url,
        });
        fs::write(self.dir.path().join("credentials.json"), user.to_string()).unwrap();
    }

    async fn start_relay(&self, db: &Database, topic: &str) -> Relay {
        let file = self.dir.path().join("credentials.json");
        RelayConfig::new(&db.url())
            .with("route.0.url", &format!("pubsub://{PROJECT}?topic={topic}&endpoint_url={}", self.api_url))
            .with("route.0.pubsub.ca_file", self.dir.path().join("ca.pem").to_str().unwrap())
            .start_with(&[("GOOGLE_APPLICATION_CREDENTIALS", file.to_str().unwrap()), NO_METADATA])
            .await
    }
}

fn denial() -> Reply {
    Reply::text(403, r#"{"error": {"status": "PERMISSION_DENIED", "message": "User not authorized"}}"#)
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_reports_bad_default_credentials_and_picks_up_replaced_ones() {
    let mocks = Mocks::start(google).await;
    let db = Database::shared("pubsub_credentials");
    db.psql(INSERT);
    let relay = mocks.start_relay(&db, "orders").await;
    let reports = async |reason: &str| until(reason, async || relay.reason().await.contains(reason)).await;

    reports("is missing or unreadable").await;
    mocks.write_credentials("secret-revoked");
    reports("invalid_grant").await;
    mocks.write_credentials("secret-stale");
    reports("UNAUTHENTICATED").await;
    mocks.write_credentials("secret-good");

    until("the outbox is empty", async || db.count("events").await == 0).await;
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    assert!(!relay.log_text().contains("secret-"), "{}", relay.log_text());
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_topic_stops_no_other_while_the_token_service_is_down() {
    let is_down = Arc::new(AtomicBool::new(false));
    let has_refused = Arc::new(AtomicBool::new(false));
    let (down, refused) = (Arc::clone(&is_down), Arc::clone(&has_refused));
    let mocks = Mocks::start(move |request| {
        let path = request.uri().path();
        if path == "/token" && down.load(Ordering::SeqCst) {
            refused.store(true, Ordering::SeqCst);
            return Reply::status(503);
        }
        if path.ends_with("/payroll:publish") { denial() } else { google(request) }
    })
    .await;
    mocks.write_credentials("secret-good");
    let db = Database::shared("pubsub_token_outage");
    db.psql(INSERT);
    let _relay = mocks.start_relay(&db, "{aggregate_type}").await;
    until("the outbox is empty", async || db.count("events").await == 0).await;

    is_down.store(true, Ordering::SeqCst);
    db.psql("SELECT outbox.enqueue('payroll', '1', 'paid', '{}'::json)");
    until("the relay has asked for a new token", async || has_refused.load(Ordering::SeqCst)).await;

    db.psql(INSERT);
    let orders = "SELECT count(*) FROM outbox.all_events WHERE aggregate_type = 'order'";
    until_rows(&db.url(), orders, "0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_credentials_are_used_after_a_denial() {
    let is_accepted = Arc::new(AtomicBool::new(true));
    let accepted = Arc::clone(&is_accepted);
    let mocks = Mocks::start(move |request| {
        if request.headers().get("authorization").is_none_or(|value| value != "Bearer secret-token-stale") {
            return google(request);
        }
        if !accepted.load(Ordering::SeqCst) {
            return denial();
        }
        Reply::text(200, r#"{"subscriptions": ["billing"], "messageIds": ["1"]}"#)
    })
    .await;
    mocks.write_credentials("secret-stale");
    let db = Database::shared("pubsub_other_account");
    db.psql("SELECT outbox.enqueue('order', '1', 'placed', '{}'::json)");
    let _relay = mocks.start_relay(&db, "orders").await;
    until("the first account has published", async || db.count("events").await == 0).await;

    mocks.write_credentials("secret-good");
    is_accepted.store(false, Ordering::SeqCst);
    db.psql(INSERT);
    until_rows(&db.url(), "SELECT count(*) FROM outbox.all_events", "0").await;
}
