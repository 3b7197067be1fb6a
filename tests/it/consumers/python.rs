//! The Python consumer, with the inbox that `outbox-relay inbox` creates and purges.

use outbox_core::{Envelope, EventId, NewEvent, Payload};
use outbox_fixtures::subscription::{Connected, Subscription};
use outbox_testkit::services::{drivers, require};
use outbox_testkit::subscriber_suite::Subscription as _;
use tokio::process::Command;
use tokio::task::block_in_place;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::relay::{RelayConfig, WAIT_TIMEOUT};

#[tokio::test(flavor = "multi_thread")]
async fn python_consumer_bills_each_order_once() {
    let packages = block_in_place(|| Ok([drivers::psycopg(&|_| {})?, drivers::pika(&|_| {})?]));
    let packages = require("python", packages);
    let queue = Subscription::provision("rabbitmq").await;
    let db = Database::shared("python_consumer").await;
    let cli = RelayConfig::new(&db.url());
    db.psql(&String::from_utf8(cli.call(&["inbox", "sql"]).stdout).unwrap());
    db.psql("CREATE TABLE invoices (order_id bigint, cents bigint)");
    let event = |order: i64| {
        let payload = Payload::raw_json(format!(r#"{{"order":{order},"total_cents":100}}"#));
        Envelope::new(order, EventId::from_uuid(uuid::Uuid::now_v7()), NewEvent::new("order", "1", "placed", payload))
    };
    let (broker, first) = (Connected(queue.clone(), queue.publisher()), event(1));
    broker.publish_raw("not an event").await;
    for event in [first.clone(), first, event(2)] {
        broker.publish(&[event]).await;
    }
    let _consumer = Command::new("python3")
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/consumers/consumer.py"))
        .env("PYTHONPATH", std::env::join_paths(packages).unwrap())
        .envs([("DATABASE_URL", &db.url()), ("AMQP_URL", &queue.url), ("QUEUE", &queue.name)])
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let last = "SELECT count(*) FROM invoices WHERE order_id = 2";
    until(WAIT_TIMEOUT, "the last order is billed", async || db.number(last).await == 1).await;
    assert_eq!(db.number("SELECT count(*) FROM invoices").await, 2);

    db.psql("INSERT INTO inbox.processed_events VALUES ('billing', gen_random_uuid(), now() - interval '31 days')");
    assert_eq!(cli.call(&["inbox", "purge", "--keep", "1d"]).status.code(), Some(2));
    assert_eq!(cli.call(&["inbox", "purge"]).stdout, b"event IDs deleted: 1\n");
}
