//! Tests of the admin router in an application: the axum example, and authentication by the application.

use std::process::Stdio;
use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::map_request;
use outbox_fixtures::wait::{block_until, block_until_rows, guarded, until};
use outbox_pg::{PgConfig, migrate};
use outbox_relay::PgRelay;
use outbox_relay::http::{AdminRouter, Auth, User};
use outbox_testkit::memory::MemoryPublisher;
use outbox_testkit::services::postgres::require_database;
use outbox_testkit::services::process::Identity;
use outbox_testkit::services::{browser, require};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

const OPERATOR: &str = "Authorization: Bearer operator-0123456789\r\n";

/// An application with one relay, whose router is mounted at `/outbox`.
struct Application {
    address: String,
    publisher: Arc<MemoryPublisher>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Application {
    /// Returns once the relay has joined its route.
    async fn start(url: &str) -> Self {
        let database = PgConfig::new(url);
        migrate::up(&mut database.connect().await.unwrap(), &database.schema).await.unwrap();
        let publisher = Arc::new(MemoryPublisher::new());
        let relay = PgRelay::builder(database).publish("orders", Arc::clone(&publisher)).build().unwrap();
        let auth = Auth::token("operator-0123456789").unwrap().with_read_token("reader-0123456789").unwrap();
        let app = axum::Router::new().nest("/outbox", AdminRouter::new(&relay, auth).build());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (mut route, stop) = (relay.health().relay().routes()[0].clone(), CancellationToken::new());
        let running = relay.run(axum::serve(listener, app).with_graceful_shutdown(stop.clone().cancelled_owned()));
        let task = AbortOnDropHandle::new(tokio::spawn(async { running.await.unwrap().unwrap() }));
        while !route.changed().await.unwrap().owner {}
        Self { address, publisher, stop, task }
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

async fn request(address: &str, line: &str, headers: &str, body: &str) -> String {
    let (mut stream, mut response) = (tokio::net::TcpStream::connect(address).await.unwrap(), String::new());
    let head = format!("{line} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
    stream.write_all((head + body).as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Serves a router that has a token and no relay, and returns its address.
async fn serve_without_relay(database: PgConfig) -> String {
    let auth = Auth::token("operator-0123456789").unwrap();
    let router: axum::Router = AdminRouter::without_relay(database, auth).unwrap().build();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, router).into_future());
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_probe_gives_its_reason_only_with_the_token() {
    let address = serve_without_relay(PgConfig::new("postgres://127.0.0.1:1/app")).await;

    let anonymous = request(&address, "GET /readyz", "", "").await;
    let authorized = request(&address, "GET /readyz", OPERATOR, "").await;

    assert!(anonymous.contains(" 503 ") && anonymous.ends_with("\r\n\r\n"), "{anonymous}");
    assert!(authorized.contains(" 503 ") && authorized.contains("cannot connect to the database"), "{authorized}");
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_and_the_api_do_not_share_a_limit() {
    let db = require_database("probe_limit");
    let database = PgConfig::new(&db.url);
    migrate::up(&mut database.connect().await.unwrap(), &database.schema).await.unwrap();
    let address = serve_without_relay(database).await;
    let call = async |line, headers| request(&address, line, headers, "").await;

    // This is five times the API's burst.
    for _ in 0..100 {
        assert!(!call("GET /readyz", "").await.contains(" 429 "));
    }
    assert!(!call("GET /api/v1/routes", OPERATOR).await.contains("429 Too Many Requests"));

    for _ in 0..50 {
        call("GET /api/v1/routes", OPERATOR).await;
        assert!(!call("GET /readyz", "").await.contains(" 429 "));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mounted_router_requires_authentication_for_metrics() {
    let db = require_database("mounted_router");
    let scenario = async {
        let service = Application::start(&db.url).await;
        let address = service.address.clone();
        let call = async |line, headers| request(&address, line, headers, "").await;
        assert!(call("GET /outbox/metrics", "").await.contains("401 Unauthorized"));
        assert!(call("GET /outbox/metrics", OPERATOR).await.contains("outbox_listener_up"));
        let anonymous = call("GET /outbox/livez", "").await;
        assert!(anonymous.contains("200 OK") && !anonymous.contains("orders"), "{anonymous}");
        assert!(call("GET /outbox/livez", OPERATOR).await.contains("orders"));
        assert!(call("GET /outbox/api/v1/openapi.json", OPERATOR).await.contains(r#""url":"/outbox/api/v1""#));
        assert!(call("GET /outbox", "").await.contains("location: ./outbox/ui/"));
        service.stop().await;
    };
    guarded("the scenario ends", scenario).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn axum_example_serves_both_outboxes_and_stops_on_sigterm() {
    let db = require_database("axum_service");
    let mut command = Command::new(env!("CARGO_BIN_EXE_axum-service"));
    command.args([&db.url, "127.0.0.1:0"]).env_clear().env("OUTBOX_TOKEN", "operator-0123456789");
    let mut process = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut log = BufReader::new(process.stderr.take().unwrap()).lines();
    let address = log.next_line().await.unwrap().unwrap().replace("listening on ", "");
    tokio::spawn(async move { while let Ok(Some(_)) = log.next_line().await {} });
    let call = async |line: &str| guarded("the service responds", request(&address, line, OPERATOR, "")).await;

    for (order, status) in [(17, "201 Created"), (17, "409 Conflict"), (-1, "201 Created")] {
        assert!(call(&format!("POST /orders/{order}")).await.contains(status));
    }
    let handled = "SELECT order_id, (SELECT count(*) FROM consumer_billing.retries) FROM invoices";
    block_until_rows(&db.url, handled, "17|1");
    let shows = async |line: &str, expected: &str| until(expected, async || call(line).await.contains(expected)).await;
    shows("GET /outbox/readyz", r#""ready":true"#).await;
    shows("GET /outbox/metrics", r#"outbox_consumer_receiving{outbox="consumer_billing",route="billing"} 1"#).await;
    shows("GET /outbox/metrics", r#"outbox_buckets_owned{outbox="outbox",route="orders"} 64"#).await;
    assert_eq!(call("GET /outbox/metrics").await.matches("# TYPE outbox_events_published_total").count(), 1);
    shows("GET /outbox/ui/", r#"href="outboxes/consumer_billing/""#).await;
    shows("GET /outbox/ui/outboxes/consumer_billing/", "Oldest pending event").await;
    shows("GET /outbox/api/v1/retries?outbox=consumer_billing", "cannot create the invoice").await;

    Identity::of(process.id().unwrap()).unwrap().signal("TERM").unwrap();
    assert!(guarded("the service exits", process.wait()).await.unwrap().success());
    assert_eq!(db.psql("SELECT id FROM outbox.relays UNION SELECT id FROM consumer_billing.relays").unwrap(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_console_publishes_no_events_while_the_service_restarts() {
    let db = require_database("axum_restart");
    let binary = std::env::var("OUTBOX_RELAY_BIN");
    let binary = binary.map_err(|_| outbox_testkit::services::ServiceError::new("run `cargo xtask test`"));
    let binary = require("relay", binary);
    let scenario = async {
        let service = Application::start(&db.url).await;
        let mut console = Command::new(binary);
        console.args(["console", "--set", "admin.listen=127.0.0.1:0", "--set", "log.format=json"]).env_clear();
        console.env("OUTBOX__ADMIN__TOKEN", "operator-0123456789");
        console.env("OUTBOX__DATABASE__URL", &db.url).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut console = console.kill_on_drop(true).spawn().unwrap();
        let mut log = BufReader::new(console.stderr.take().unwrap()).lines();
        let started: serde_json::Value = serde_json::from_str(&log.next_line().await.unwrap().unwrap()).unwrap();
        let address = started["admin"].as_str().unwrap();
        until("the console is ready", async || {
            request(address, "GET /readyz", "", "").await.contains(r#""ready":true"#)
        })
        .await;

        service.stop().await;
        db.psql("SELECT outbox.enqueue('order', '1', 'order.placed', to_json(n)) FROM generate_series(1, 5) AS n")
            .unwrap();
        until("the console shows no relay", async || {
            request(address, "GET /ui/", OPERATOR, "").await.contains("route orders: no relay")
        })
        .await;
        assert_eq!(db.psql("SELECT (SELECT count(*) FROM outbox.relays), count(*) FROM outbox.events").unwrap(), "0|5");

        let service = Application::start(&db.url).await;
        block_until("the events are published", || service.publisher.delivered().len() >= 5);
        console.start_kill().unwrap();
        assert!(console.wait_with_output().await.unwrap().stdout.is_empty());
    };
    guarded("the scenario ends", scenario).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn application_middleware_grants_read_or_write_access_to_the_admin_router() {
    let db = require_database("own_authentication");
    let database = PgConfig::new(&db.url);
    migrate::up(&mut database.connect().await.unwrap(), &database.schema).await.unwrap();
    db.psql("SELECT outbox.enqueue('order', '1', 'order.placed', '{}')").unwrap();
    let identify = async |mut request: Request| {
        let role = request.headers().get("x-role").cloned();
        if let Some(role) = role {
            request.extensions_mut().insert(if role == "operator" {
                User::operator("ada")
            } else {
                User::reader("bob")
            });
        }
        request
    };
    let router = AdminRouter::without_relay(database, Auth::from_extension()).unwrap().build();
    let app = axum::Router::new().nest("/a/b", router).layer(map_request(identify));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(axum::serve(listener, app).into_future());

    for path in ["GET /a/b/ui/", "GET /a/b/api/v1/status"] {
        assert!(request(&address, path, "", "").await.contains("403 Forbidden"), "{path}");
        assert!(request(&address, path, "X-Role: reader\r\n", "").await.contains("200 OK"), "{path}");
    }
    let forged = "X-Role: operator\r\nOrigin: http://other.example\r\n";
    assert!(request(&address, "POST /a/b/ui/change", forged, "").await.contains("did not come from this console"));
    for (role, status) in [("reader", "403 Forbidden"), ("operator", "200 OK")] {
        let headers = format!("X-Role: {role}\r\nContent-Type: application/json\r\n");
        let body = r#"{"all": true, "reason": "test", "actor": "someone else"}"#;
        assert!(request(&address, "POST /a/b/api/v1/events/discard", &headers, body).await.contains(status), "{role}");
    }
    assert_eq!(db.psql("SELECT os_user, affected FROM outbox.audit").unwrap(), "ada|1");
}

/// The browser script, `console.cjs`, puts a proxy with another path prefix in front of `/outbox`.
#[tokio::test(flavor = "multi_thread")]
async fn console_works_in_a_browser_under_a_prefix() {
    const MARKUP: &str = r#""><mark>&amp;</mark>"#;
    let db = require_database("axum_console");
    let mut node = require("browser", browser::playwright(&|line| eprintln!("{line}")));
    let service = guarded("the application starts", Application::start(&db.url)).await;
    db.psql(
        &include_str!("../../../crates/outbox-relay/tests/it/cli/console_dead_letters.sql").replace("{markup}", MARKUP),
    )
    .unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/outbox-relay/tests/it/cli/console.cjs");
    node.args([script, &format!("http://{}/outbox", service.address), MARKUP]);
    let browsed = guarded("the browser script ends", Command::from(node).kill_on_drop(true).status()).await;
    assert!(browsed.unwrap().success());
    assert_eq!(db.psql("SELECT reason FROM outbox.dead_letters").unwrap(), "kept");
    block_until_rows(&db.url, "SELECT paused_routes FROM outbox.config_in_force", "{}");
    guarded("the application stops", service.stop()).await;
}

/// No relay runs, so the events stay in their states.
#[tokio::test(flavor = "multi_thread")]
async fn mounted_console_applies_each_change_once_in_a_browser() {
    let db = require_database("axum_console_changes");
    let mut node = require("browser", browser::playwright(&|line| eprintln!("{line}")));
    let database = PgConfig::new(&db.url);
    migrate::up(&mut database.connect().await.unwrap(), &database.schema).await.unwrap();
    db.psql(include_str!("../../../crates/outbox-relay/tests/it/cli/console_changes.sql")).unwrap();

    let router = AdminRouter::without_relay(database, Auth::token("operator-0123456789").unwrap()).unwrap().build();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mounted = format!("http://{}/outbox", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().nest("/outbox", router)).into_future());

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/outbox-relay/tests/it/cli/console_changes.cjs");
    node.args([script, &mounted]);
    // Each wait of the script has its own guard against hangs.
    let browsed = Command::from(node).kill_on_drop(true).status().await;
    assert!(browsed.unwrap().success());

    let audit = db.psql("SELECT count(*), count(DISTINCT action), min(affected), max(affected) FROM outbox.audit");
    assert_eq!(audit.unwrap(), "8|8|2|2");
}
