//! No output contains a secret, at any log level or after any failure. Only an operator's lists and
//! details of events display a payload, or a response that quotes one.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use hyper::Request;
use outbox_fixtures::tier::workload;
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_testkit::proxy::{FaultProxy, Mode};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::fixtures::commands::call;
use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{pass, seconds, until};
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::queue::broker;
use crate::fixtures::relay::{Relay, RelayConfig};

/// The marker in every secret, header and payload of these tests, as text and as a debug-printed byte slice.
const PLANTED: [&str; 2] = ["planted", "112, 108, 97, 110, 116, 101, 100"];

/// A webhook signing secret, which is `planted-secret-of-webhooks-123` in Base64.
const SIGNING: &str = "whsec_cGxhbnRlZC1zZWNyZXQtb2Ytd2ViaG9va3MtMTIz";

const TOKEN: &str = "Authorization: Bearer planted-secret-of-the-api\r\n";

/// Captured output, as pairs of source and text.
#[derive(Default)]
struct Captured(Vec<(String, String)>);

impl Captured {
    fn add(&mut self, source: impl Into<String>, text: impl Into<String>) {
        self.0.push((source.into(), text.into()));
    }

    /// Runs a command with JSON and text output and captures stdout and stderr. Returns the text output.
    fn call(&mut self, config: &RelayConfig, arguments: &[&str]) -> String {
        let [_, printed] = ["json", "text"].map(|format| {
            let output = config.call(&[arguments, &["--output", format]].concat());
            let text = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap()).concat();
            self.add(arguments.join(" "), text.as_str());
            text
        });
        printed
    }

    async fn http_get(&mut self, relay: &Relay, paths: &[&str]) {
        for path in paths {
            for headers in [TOKEN, "Authorization: Bearer planted-secret-of-nobody\r\n"] {
                let (head, body) = relay.http_get(path, headers).await;
                self.add(*path, format!("{head}\n{body}"));
            }
        }
    }

    #[track_caller]
    fn assert_no_leak(&self) {
        for (source, text) in &self.0 {
            // An event's stored error has the endpoint's response, which may quote the event.
            let lists_events = ["retries", "dead-letters", "blocked"].iter().any(|list| source.contains(list));
            let marks: &[&str] = if lists_events { &["planted-secret"] } else { &PLANTED };

            for planted in marks.iter().copied().chain([&SIGNING[6..]]) {
                let at = text.find(planted);
                let near = at.map(|at| &text[text.floor_char_boundary(at.saturating_sub(300))..]);
                let near = near.map(|near| &near[..near.floor_char_boundary(600)]);
                assert!(near.is_none(), "{source} leaks {planted:?}: {}", near.unwrap_or_default());
            }
        }
    }
}

const READS: [&[&str]; 5] = [
    &["status"],
    &["check", "--show", "--connect"],
    &["dead-letters", "list"],
    &["blocked", "list"],
    &["migrate", "status"],
];

const PATHS: [&str; 8] = [
    "/readyz",
    "/livez",
    "/metrics",
    "/api/v1/status",
    "/api/v1/dead-letters",
    "/api/v1/retries",
    "/api/v1/blocked?limit=0",
    "/api/v1/dead-letters/unknown",
];

/// The aggregate type of each route, which is also its name.
const AGGREGATE_TYPES: [&str; 7] = ["order", "cart", "sale", "visit", "job", "alert", "score"];

/// Configures one route per broker, each with every secret it supports. Only the webhook accepts events.
fn planted(config: RelayConfig, endpoint: &WebhookEndpoint, amqp: &str, dir: &Path) -> RelayConfig {
    let file = |name: &str, secret: &str| {
        let path = dir.join(name);
        std::fs::write(&path, secret).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let (_, at_broker) = amqp.rsplit_once('@').unwrap();
    let refused = format!("amqp://guest:planted-secret-of-rabbitmq@{at_broker}");
    let mut config = config.with("admin.token_file", &file("token", &TOKEN["Authorization: Bearer ".len()..]));
    for (route, aggregate_type) in AGGREGATE_TYPES.into_iter().enumerate() {
        config = config.with(&format!("route.{route}.name"), aggregate_type);
        config = config.with(&format!("route.{route}.match.aggregate_type"), aggregate_type);
    }
    for (key, value) in [
        ("relay.retry_initial", "1h"),
        ("relay.retry_max", "1h"),
        ("route.0.webhook.url", &format!("{}/planted-secret-path", endpoint.url())),
        ("route.0.webhook.secret_file", &file("signing", SIGNING)),
        ("route.0.webhook.authorization", "planted-secret-of-the-endpoint"),
        ("route.0.webhook.max_message_bytes", "1KiB"),
        ("route.1.rabbitmq.url", &refused),
        ("route.1.rabbitmq.exchange", "events"),
        ("route.2.nats.url", "nats://127.0.0.1:1"),
        ("route.2.nats.user", "relay"),
        ("route.2.nats.password_file", &file("password", "planted-secret-of-nats")),
        ("route.3.kafka.brokers", "127.0.0.1:1"),
        ("route.3.kafka.sasl", "plain"),
        ("route.3.kafka.username", "relay"),
        ("route.3.kafka.password", "planted-secret-of-kafka"),
        ("route.4.sqs.queue_url", "http://127.0.0.1:1/000000000000/jobs"),
        ("route.4.sqs.endpoint_url", "http://127.0.0.1:1"),
        ("route.4.sqs.region", "eu-west-1"),
        ("route.4.sqs.access_key_id", "relay"),
        ("route.4.sqs.secret_access_key", "planted-secret-of-sqs"),
        ("route.4.sqs.session_token", "planted-secret-session"),
        ("route.5.sns.topic_arn", "arn:aws:sns:eu-west-1:000000000000:alerts"),
        ("route.5.sns.endpoint_url", "http://127.0.0.1:1"),
        ("route.5.sns.access_key_id", "relay"),
        ("route.5.sns.secret_access_key", "planted-secret-of-sns"),
        ("route.5.sns.session_token", "planted-secret-session"),
        ("route.6.redis.url", "redis://relay:planted-secret-of-redis@127.0.0.1:1"),
    ] {
        config = config.with(key, value);
    }
    config.with("log.level", "trace")
}

const LETTER: &str = "SELECT event_id::text FROM outbox.dead_letters LIMIT 1";

/// Inserts events, given as pairs of aggregate type and SQL payload expression. Each gets a header that contains the
/// `PLANTED` marker.
async fn write(db: &Database, events: &[(&str, &str)]) {
    for (aggregate_type, payload) in events {
        let insert = format!(
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
             VALUES ('{aggregate_type}', gen_random_uuid(), 'changed', {payload}, '{{\"tenant\": \"planted-header\"}}')"
        );
        run(&mut db.connect().await, &insert).await;
    }
}

/// Returns each route's reason for not being ready, which is empty for a ready route.
async fn reasons(relay: &Relay) -> Vec<String> {
    let (_, ready) = relay.probe("/readyz").await;
    let routes = ready["routes"].as_array().unwrap();
    routes.iter().map(|route| route["reason"].as_str().unwrap_or_default().to_owned()).collect()
}

/// The name of each route whose endpoint fails, which ends with the status that it gets.
const FAILING_ROUTES: [&str; 12] = [
    "single-302",
    "single-400",
    "single-401",
    "single-404",
    "single-413",
    "single-429",
    "single-500",
    "single-503",
    "single-cut",
    "batch-200",
    "batch-422",
    "fan-413",
];

/// What the endpoint and the trace collector have received.
#[derive(Default)]
struct Requests {
    routes: BTreeSet<String>,
    spans: String,
}

/// Acts as the trace collector, and as an endpoint that quotes the whole request in its failure.
fn echo(request: &Request<Bytes>, requests: &Mutex<Requests>) -> Reply {
    let body = String::from_utf8_lossy(request.body());
    let route = request.uri().path().rsplit('/').next().unwrap();
    if route == "traces" {
        requests.lock().unwrap().spans.push_str(&body);
        return Reply::status(200);
    }
    if request.method() != "POST" {
        return Reply::status(204);
    }

    requests.lock().unwrap().routes.insert(route.to_owned());
    match route[route.len() - 3..].parse() {
        Ok(status) => Reply::text(status, format!("{body} {} {:?}", request.uri(), request.headers())),
        Err(_) => Reply::Cut,
    }
}

/// Captures the log, the probes, the metrics, the relay's stored state and the traces of [`FAILING_ROUTES`].
async fn fail_in_every_way_at_an_echoing_endpoint(captured: &mut Captured) {
    let db = Database::shared("echoes");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::<Mutex<Requests>>::default();
    let seen = Arc::clone(&requests);
    let mut server = JoinSet::new();
    server.spawn(serve(listener, None, Options::default(), move |request| echo(&request, &seen)));

    let mut config = RelayConfig::new(&db.url()).with("traces.endpoint", &origin).with("log.level", "trace");
    for (number, name) in FAILING_ROUTES.into_iter().enumerate() {
        let mut scope = format!("route.{number}");
        config = config.with(&format!("{scope}.name"), name).with(&format!("{scope}.match.aggregate_type"), name);
        if name.starts_with("fan") {
            scope.push_str(".destination.0");
            config = config.with(&format!("{scope}.name"), "partner");
        }
        if name.starts_with("batch") {
            config = config.with(&format!("{scope}.webhook.max_batch_events"), "10");
        }

        let url = format!("{origin}/planted-secret-path/{name}?key=planted-secret-query");
        config = config.with(&format!("{scope}.webhook.url"), &url).with(&format!("{scope}.webhook.secret"), SIGNING);
        config = config.with(&format!("{scope}.webhook.authorization"), "Bearer planted-secret-of-the-endpoint");
    }
    let relay = config.start().await;
    db.psql(&format!(
        r#"INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
           SELECT route, n::text, 'changed', '"planted-payload"',
                  '{{"tenant": "planted-header", "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}}'
             FROM unnest(ARRAY['{}']) AS route, generate_series(1, 3) AS n"#,
        FAILING_ROUTES.join("', '")
    ));

    until("every route has failed", async || requests.lock().unwrap().routes.len() == FAILING_ROUTES.len()).await;
    let quoted = "SELECT count(DISTINCT aggregate_type) FROM outbox.retries \
                  WHERE last_error LIKE '%planted-payload%' AND aggregate_type LIKE '%413'";
    until("the responses are stored with their events", async || db.number(quoted).await == 2).await;
    until("the probe reports a refusal", async || relay.http_get("/readyz", "").await.1.contains("returned 401")).await;
    until("the relay has stored a refusal", async || call(&config, "status").1.contains("returned 401")).await;
    until("spans are exported", async || !requests.lock().unwrap().spans.is_empty()).await;

    captured.http_get(&relay, &["/readyz", "/livez", "/metrics"]).await;
    captured.call(&config, &["status"]);
    captured.call(&config, &["retries", "list"]);
    captured.call(&config, &["blocked", "list"]);
    assert!(relay.logged("returned 413") > 0, "the log lacks the status");
    captured.add("the log of the echoing endpoint's routes", relay.log_text());
    assert_eq!(relay.stop().await, Some(0));
    captured.add("the traces", requests.lock().unwrap().spans.as_str());
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_commands_and_api_do_not_leak_secrets() {
    let amqp = broker();
    let db = Database::shared("secrets");
    let address = FaultProxy::start(db.authority()).await.unwrap();
    let url = |of: &str| address.url_for(&db.url()).replacen("postgres@", &format!("postgres:planted-secret-{of}@"), 1);
    let config = RelayConfig::new(&url("relay"));
    let config = config.with("database.listen_url", &url("listener")).with("admin.database_url", &url("api"));
    let files = tempfile::tempdir().unwrap();
    let mut captured = Captured::default();
    fail_in_every_way_at_an_echoing_endpoint(&mut captured).await;
    for &format in workload::<&[&str]>(&["json"], &["json"], &["text", "json"]) {
        let mut endpoint = WebhookEndpoint::own().await;
        let config = planted(config.clone(), &endpoint, &amqp, files.path()).with("log.format", format);
        let relay = config.start().await;
        let text = "to_json('planted-payload'::text)";
        write(&db, &AGGREGATE_TYPES.map(|aggregate_type| (aggregate_type, text))).await;
        until("the webhook's topic is paused", async || {
            // The relay reports its state only when it renews its lease.
            pass(seconds(1)).await;
            let (_, status) = call(&config, "status");
            status.contains("1 paused")
        })
        .await;
        captured.call(&config, &["status"]);
        captured.http_get(&relay, &PATHS).await;
        endpoint.provision().await;
        until("one event is delivered", async || endpoint.request_count() > 0).await;
        captured.add(format!("the first log as {format}"), relay.log_text());
        assert_eq!(relay.stop().await, Some(0));
        let relay = config.clone().with("relay.blame_after", "0s").with("relay.on_dead", "continue").start().await;
        // The endpoint rejects two events with responses that echo the request. The third is oversized.
        endpoint.refuse(2);
        write(&db, &[("order", text), ("order", "'1'"), ("order", "to_json(repeat('planted', 200))")]).await;
        until("two events await a retry and one is dead-lettered", async || {
            (db.count("retries").await, db.count("dead_letters").await) == (2, 1)
        })
        .await;
        until("the relay reports all six unavailable brokers", async || {
            let paused = reasons(&relay).await.into_iter().filter(|why| why.starts_with("destination: "));
            paused.filter(|why| !why.contains("not checked yet")).count() == 6
        })
        .await;
        let printed = captured.call(&config, &["retries", "list"]);
        assert!(printed.contains("can't take") && printed.contains("***"), "not quoted: {printed}");
        for read in READS {
            captured.call(&config, read);
        }
        captured.http_get(&relay, &PATHS).await;
        let letter: String = sqlx::query_scalar(LETTER).fetch_one(&mut db.connect().await).await.unwrap();
        let shown = config.call(&["dead-letters", "show", &letter]);
        let shown = String::from_utf8(shown.stdout).unwrap();
        assert!(shown.contains("planted-header") && !shown.contains("planted-secret"), "{shown}");

        address.apply(Mode::Closed).await;
        until("each route reports the database outage", async || {
            reasons(&relay).await.iter().all(|why| why.starts_with("database: "))
        })
        .await;
        captured.call(&config, &["status"]);
        captured.http_get(&relay, &PATHS).await;
        address.apply(Mode::Pass).await;
        until("the database is back", async || reasons(&relay).await[0].is_empty()).await;
        captured.add(format!("the log as {format}"), relay.log_text());
        captured.add("the relay's output", relay.output());
        assert!(
            relay.log_text().contains("answered") && relay.log_text().contains("TRACE"),
            "the log lacks the expected detail"
        );
        assert_eq!(relay.stop().await, Some(0));
        run(&mut db.connect().await, "TRUNCATE outbox.events, outbox.retries, outbox.dead_letters").await;
    }
    captured.assert_no_leak();
}

/// The settings that a destination requires, and the keys of its secrets.
type BrokerKeys = (&'static [(&'static str, &'static str)], &'static [&'static str]);

/// The settings and secret keys of each destination. The secret keys include deliberate misspellings.
const KEYS: [BrokerKeys; 8] = [
    (
        &[("route.0.stdout", "{}")],
        &["database.url", "database.listen_url", "database.urll", "admin.database_url", "admin.token", "admin.tokens"],
    ),
    (
        &[("route.0.rabbitmq.url", "amqp://h"), ("route.0.rabbitmq.exchange", "x")],
        &["route.0.rabbitmq.url", "route.0.rabbitmq.urls"],
    ),
    (
        &[("route.0.nats.url", "nats://h"), ("route.0.nats.user", "relay"), ("route.0.nats.password", "x")],
        &["route.0.nats.url", "route.0.nats.password", "route.0.nats.token", "route.0.nats.pasword"],
    ),
    (
        &[
            ("route.0.kafka.brokers", "localhost:1"),
            ("route.0.kafka.sasl", "plain"),
            ("route.0.kafka.username", "relay"),
        ],
        &["route.0.kafka.password", "route.0.kafka.passwort"],
    ),
    (
        &[("route.0.sqs.queue_url", "https://sqs.eu-west-1.amazonaws.com/123456789012/jobs")],
        &["route.0.sqs.secret_access_key", "route.0.sqs.session_token", "route.0.sqs.sesion_token"],
    ),
    (
        &[("route.0.sns.topic_arn", "arn:aws:sns:eu-west-1:123456789012:alerts")],
        &["route.0.sns.secret_access_key", "route.0.sns.session_token", "route.0.sns.sesion_token"],
    ),
    (&[("route.0.redis.url", "redis://h")], &["route.0.redis.url", "route.0.redis.password"]),
    (
        &[("route.0.webhook.url", "https://h"), ("route.0.webhook.secret", SIGNING)],
        &["route.0.webhook.url", "route.0.webhook.secret", "route.0.webhook.authorization", "route.0.webhook.secrets"],
    ),
];

/// A password after the wrong separator, or a key in the query of a URL that is no secret itself.
#[tokio::test(flavor = "multi_thread")]
async fn secrets_in_unexpected_parts_of_urls_are_not_shown() {
    const DATABASE: &str = "postgres://relay@127.0.0.1:1/app";
    const TOKEN_URL: &str = "https://127.0.0.1:1/token?client_secret=planted-secret";
    let mut captured = Captured::default();

    for config in [
        RelayConfig::new(&format!("{DATABASE};pwd=planted-secret")).with("route.0.url", "stdout:"),
        RelayConfig::new(DATABASE).with_rabbitmq("amqp://guest@127.0.0.1:1/shop&password=planted-secret", "events"),
    ] {
        let printed = captured.call(&config, &["check", "--show"]);
        assert!(printed.contains("problem"), "the invalid configuration was accepted: {printed}");
    }

    let webhook = [("url", "https://127.0.0.1:1/hook"), ("signing", "none")];
    let kafka = [("brokers", "127.0.0.1:1"), ("sasl", "oauthbearer")];
    let oauth =
        [("oauth_token_url", TOKEN_URL), ("oauth_client_id", "relay"), ("oauth_client_secret", "planted-secret")];
    for (broker, keys) in [("webhook", webhook), ("kafka", kafka)] {
        let mut config = RelayConfig::new(DATABASE);
        for (key, value) in keys.into_iter().chain(oauth) {
            config = config.with(&format!("route.0.{broker}.{key}"), value);
        }
        let printed = captured.call(&config, &["check", "--show"]);
        assert!(printed.contains("https://127.0.0.1:1/token?***"), "{printed}");
    }

    captured.assert_no_leak();
}

/// A configuration error in or near a secret is reported without the secret's value.
#[tokio::test(flavor = "multi_thread")]
async fn config_errors_do_not_leak_secrets() {
    let config = RelayConfig::new("postgres://relay:planted@127.0.0.1:1/app");
    let (mut captured, mut refused) = (Captured::default(), 0);
    for (needed, keys) in KEYS {
        let whole = needed.iter().fold(config.clone(), |config, (key, value)| config.with(key, value));
        for key in keys {
            let is_url = key.ends_with("url");
            let wrong = if is_url { "planted://relay:planted@[h:99999/%zz" } else { "planted: %zz\n\u{7} @:/?" };
            refused += usize::from(captured.call(&whole.clone().with(key, wrong), &["check"]).contains("problem"));
        }
    }
    assert!(refused > 12, "{refused}");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("outbox.toml");
    let mut check = |arguments: &[&str]| {
        let printed = captured.call(&config, &[&["check"], arguments].concat());
        assert!(printed.contains("problem"), "the invalid configuration was accepted: {printed}");
    };
    for text in [
        "[database]\nurl = \"postgres://relay:planted@127.0.0.1/app\n",
        "[database]\nurl = postgres://relay:planted@127.0.0.1/app\n",
        "[database]\nurl = [\"planted\"]\n",
        "[databse]\nurl = \"planted\"\n",
        "[admin]\ntoken = \"planted-secret\" listen = \"off\"\n",
        "database = \"planted\"\n",
        "[[route]]\n[route.webhook]\nurl = \"https://h\"\nsecret = \"whsec_planted\"\nsigning = 5\n",
    ] {
        std::fs::write(&file, text).unwrap();
        check(&["--config", file.to_str().unwrap()]);
    }
    check(&["--set", "database.url=postgres://relay:planted@127.0.0.1/app"]);
    let enqueue =
        ["enqueue", "--aggregate-type", "a", "--aggregate-id", "1", "--event-type", "b", "--payload", "{planted"];
    captured.call(&config, &enqueue);
    captured.assert_no_leak();
}
