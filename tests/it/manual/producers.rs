//! The programs in `examples/producers` write the same rows as `Outbox::enqueue`, singly or in bulk and atomically, and
//! the relay delivers them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use outbox_core::{EventId, NewEvent, Payload};
use outbox_fixtures::committed;
use outbox_pg::Outbox;
use outbox_testkit::services::postgres::Binaries;
use outbox_testkit::services::{drivers, require};
use serde_json::Value;
use sqlx::PgConnection;
use tokio::task::block_in_place;

use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::seconds;
use crate::fixtures::pages::{blocks, page};
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;

/// Selects the rows without their generated columns. JSON is normalized, because whitespace differs between languages.
const EVENTS: &str = "SELECT (to_jsonb(e) - '{id,event_id,created_at}'::text[])::text FROM outbox.events AS e";
const SCHEDULED: &str = "SELECT (to_jsonb(e) - '{id,event_id,created_at,due_at}'::text[])::text
    || round(extract(epoch FROM due_at - now()) / 86400) || ' days' FROM outbox.scheduled AS e";

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/producers").join(name)
}

/// Runs a program, asserts that it succeeds and returns its output.
fn printed(command: &mut Command) -> String {
    let output = block_in_place(|| command.output()).unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {errors}", output.status);
    // `psql` reports SQL errors on stderr.
    format!("{}{errors}", String::from_utf8_lossy(&output.stdout))
}

/// Asserts that an example program reported its deliberately invalid event with the name of the violated constraint,
/// and ran to its end.
fn assert_complete(output: &str) {
    let refused =
        output.lines().find(|line| line.starts_with("refused: ")).expect("the program reports the invalid event");
    assert!(refused.contains("events_event_type"), "{refused}");
    assert!(output.contains("enqueued: order 17"), "{output}");
}

/// Asserts that the query returns two identical rows.
async fn assert_identical_rows(conn: &mut PgConnection, sql: &'static str) {
    let rows: Vec<String> = sqlx::query_scalar(sql).fetch_all(conn).await.unwrap();
    assert_eq!(rows.len(), 2, "{rows:?}");
    assert_eq!(rows[0], rows[1]);
}

/// Runs a producer, then writes the same events with `Outbox`. The rows and the delivered messages must be equivalent.
async fn assert_matches_rust(name: &str, produce: impl AsyncFnOnce(&str)) {
    let db = Database::shared(name);
    let url = broker();
    let config = RelayConfig::new(&db.url());
    let mut conn = db.connect().await;
    run(&mut conn, "CREATE TABLE orders (id bigint PRIMARY KEY, total_cents bigint NOT NULL)").await;
    produce(&db.url()).await;
    let theirs: EventId =
        db.psql("SELECT event_id FROM outbox.events WHERE event_type = 'order.placed'").parse().unwrap();
    assert_eq!(theirs.as_uuid().get_version_num(), 7);
    assert_eq!(number(&mut conn, "SELECT sum(id)::bigint FROM orders").await, 17, "one order was rolled back");
    // The bulk insert preserves the order of its 20,000 events, which would exceed PostgreSQL's parameter limit if
    // each value were bound separately.
    let in_order = "SELECT count(*) FROM (SELECT aggregate_id::bigint - lag(aggregate_id::bigint, 1, -1::bigint)
                      OVER (ORDER BY id) AS step FROM outbox.events WHERE event_type = 'order.imported') AS e WHERE step = 1";
    assert_eq!(number(&mut conn, in_order).await, 20_000);
    run(&mut conn, "DELETE FROM outbox.events WHERE event_type = 'order.imported'").await;

    let outbox = Outbox::default();
    let placed = Payload::raw_json(r#"{"order":17,"customer":"Zoë"}"#);
    let placed = NewEvent::new("order", "17", "order.placed", placed).with_header("tenant", "acme");
    let ours = committed!(&mut conn, |tx| outbox.enqueue(tx, &placed)).await.unwrap();
    let review = NewEvent::new("order", "17", "order.review", Payload::raw_json(r#"{"order":17}"#));
    committed!(&mut conn, |tx| outbox.enqueue_in(tx, seconds(7 * 86_400), &review)).await.unwrap();
    assert_identical_rows(&mut conn, EVENTS).await;
    assert_identical_rows(&mut conn, SCHEDULED).await;

    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    let relay = config.with_rabbitmq(&url, &queue.name).start().await;
    consumer.wait_for(2).await;
    assert_eq!(relay.stop().await, Some(0));
    assert_eq!(consumer.events(), [theirs, ours]);
    let [theirs, ours] = consumer.messages().try_into().expect("two messages arrived");
    let read = |body: &[u8]| serde_json::from_slice::<Value>(body).unwrap();
    assert_eq!(read(&theirs.body), read(&ours.body));
    assert_eq!(theirs.content_type, ours.content_type);
    assert_eq!(theirs.headers["tenant"], "acme");
    assert!(theirs.headers.keys().eq(ours.headers.keys()), "{theirs:?}, {ours:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn python_producer_matches_rust_enqueue() {
    let driver = block_in_place(|| drivers::psycopg(&|line| println!("{line}")));
    let driver = require("python", driver);
    assert_matches_rust("producers_python", async |url| {
        let mut python = Command::new("python3");
        assert_complete(&printed(python.arg(file("producer.py")).env("PYTHONPATH", driver).env("DATABASE_URL", url)));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn nodejs_producer_matches_rust_enqueue() {
    let driver = block_in_place(|| drivers::node_pg(&|line| println!("{line}")));
    let driver = require("node", driver);
    assert_matches_rust("producers_node", async |url| {
        let mut node = Command::new("node");
        assert_complete(&printed(node.arg(file("producer.js")).env("NODE_PATH", driver).env("DATABASE_URL", url)));
    })
    .await;
}

/// Converts a PostgreSQL URL to a JDBC URL.
fn jdbc_url(url: &str) -> String {
    let (_, rest) = url.split_once("://").expect("a URL");
    let (login, address) = rest.split_once('@').expect("the URL has a user");
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let separator = if address.contains('?') { '&' } else { '?' };
    format!("jdbc:postgresql://{address}{separator}user={user}&password={password}")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn java_producer_matches_rust_enqueue() {
    let driver = block_in_place(|| drivers::jdbc(&|line| println!("{line}")));
    let driver = require("java", driver);
    assert_matches_rust("producers_java", async |url| {
        let mut java = Command::new("java");
        assert_complete(&printed(
            java.arg("-cp").arg(driver).arg(file("Producer.java")).env("JDBC_URL", jdbc_url(url)),
        ));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn psql_producer_matches_rust_enqueue() {
    assert_matches_rust("producers_psql", async |url| {
        let program = Binaries::find(None).map_or_else(|_| PathBuf::from("psql"), |found| found.path("psql"));
        assert_complete(&printed(Command::new(program).args(["-X", "-q", "-d", url, "-f"]).arg(file("producer.sql"))));
    })
    .await;
}

/// The guide links to each example program and quotes the Python one.
#[test]
fn manual_embeds_current_producer_examples() {
    let guide = page("guides/producers.md");
    for entry in fs::read_dir(file("")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        assert!(guide.contains(&format!("/examples/producers/{name})")), "the page does not link to {name}");
    }
    let program = fs::read_to_string(file("producer.py")).unwrap();
    let (_, excerpts) = blocks(&guide).find(|(kind, _)| *kind == "python").unwrap();
    for excerpt in excerpts.split("\n\n") {
        assert!(program.contains(excerpt), "producer.py lacks: {excerpt}");
    }
}
