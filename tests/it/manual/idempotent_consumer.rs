//! The `idempotent-consumer` example bills each order once, despite duplicate deliveries and consumer crashes.

use std::process::Stdio;
use std::time::SystemTime;

use outbox_core::{Envelope, EventId, NewEvent, Payload, Publisher as _};
use outbox_fixtures::tier::workload;
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use tokio::process::{Child, Command};
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::binary;

fn placed(order: i64) -> Envelope {
    Envelope::new(
        order,
        EventId::from_uuid(Uuid::now_v7()),
        NewEvent::new(
            "order",
            order.to_string(),
            "order.placed",
            Payload::raw_json(format!(r#"{{"order":{order},"total_cents":110}}"#)),
        ),
    )
    .with_created_at(SystemTime::now())
}

#[tokio::test(flavor = "multi_thread")]
async fn idempotent_consumer_bills_each_order_once() {
    let orders = workload(60, 60, 200);
    let url = broker();
    let db = Database::shared("idempotent_consumer");
    let program = binary().with_file_name("idempotent-consumer");
    db.psql("CREATE TABLE invoices (order_id bigint NOT NULL, cents bigint NOT NULL)");
    let queue = Queue::declared(&url).await;
    let publisher = RabbitMqPublisher::connect(RabbitMqConfig::new(&url, &queue.name)).unwrap();
    let publish = async |events: &[Envelope]| {
        until("the broker confirms the events", async || {
            let outcomes = publisher.publish(events).await.into_outcomes(events.len());
            outcomes.iter().all(Result::is_ok)
        })
        .await;
    };
    let start = || -> Child {
        let mut command = Command::new(&program);
        command.args([&db.url(), &url, &queue.name]).stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap()
    };
    let billed = "SELECT count(DISTINCT order_id) FROM invoices";
    let events: Vec<Envelope> = (1..=orders).map(placed).collect();
    let (mut first, _second) = (start(), start());
    // Publish duplicates both concurrently and sequentially, and kill one of the two consumers partway through.
    tokio::join!(publish(&events), publish(&events), publish(&events));
    until("some orders are billed", async || db.number(billed).await > orders / 4).await;
    first.kill().await.unwrap();
    publish(&events).await;
    until("all orders are billed", async || db.number(billed).await == orders).await;
    // The queue is FIFO, so all duplicates have been delivered by the time this final order is billed.
    publish(&[placed(orders + 1)]).await;
    until("the last order is billed", async || db.number(billed).await == orders + 1).await;
    assert_eq!(db.number("SELECT count(*) FROM invoices").await, orders + 1);
    assert_eq!(db.number("SELECT count(*) FROM inbox.processed_events").await, orders + 1);
}
