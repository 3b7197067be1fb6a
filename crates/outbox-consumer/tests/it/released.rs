//! Compatibility with the local queue and inbox that `tests/released/consumer.rs` creates with an earlier release.

use std::process::{Command, Stdio};

use outbox_consumer::{Consumer, Context, HandlerResult, MappingResult, Message, PgConfig, SchemaName};
use outbox_core::NewEvent;
use outbox_fixtures::wait::block_until_rows;
use outbox_pg::dead_letters::{self, Redriven};
use outbox_pg::operator::{Operator, Selector};
use outbox_testkit::memory::MemoryQueue;
use outbox_testkit::services::{postgres, require};
use tokio_util::task::AbortOnDropHandle;

const COUNTS: &str = "
  SELECT format('%s pending, %s dead, %s received', (SELECT count(*) FROM consumer_billing.events),
                (SELECT count(*) FROM consumer_billing.dead_letters), (SELECT count(*) FROM inbox.processed_events))";

#[derive(serde::Serialize, serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "changed")]
struct Changed {
    #[event(aggregate_id)]
    order: i32,
    step: String,
}

async fn record(event: Changed, cx: &mut Context) -> HandlerResult {
    let entry = format!("{} {} {}", cx.event().event_id, event.step, cx.event().header("tenant").unwrap_or("-"));
    sqlx::query("INSERT INTO ledger (entry) VALUES ($1)").bind(entry).execute(cx.db()).await?;
    Ok(())
}

/// Reads the message that the release stored as undecodable.
fn map(message: &Message) -> MappingResult {
    let changed = Changed {
        order: serde_json::from_slice(message.body())?,
        step: message.header("step").ok_or("no step")?.to_owned(),
    };
    Ok(Some(NewEvent::copy_of(&changed)?.with_event_id(event_id(6).parse()?).with_header("tenant", "acme")))
}

fn event_id(number: u32) -> String {
    format!("00000000-0000-4000-8000-{number:012}")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
async fn released_local_queue_keeps_its_pending_events_dead_letters_and_deduplication() {
    let db = require("pg", postgres::test_database("released_consumer"));
    let wait_for = |expected: &str| block_until_rows(&db.url, COUNTS, expected);
    let program = std::env::var_os("OUTBOX_RELEASED_CONSUMER").unwrap();
    let mut old = Command::new(program).arg(&db.url).stdin(Stdio::piped()).spawn().unwrap();
    wait_for("2 pending, 2 dead, 5 received");
    // `wait` closes the program's standard input, which stops it.
    assert!(old.wait().unwrap().success());

    // The broker redelivers all four events, followed by a new one.
    let queue = MemoryQueue::new();
    for (number, step) in (1..).zip(["duplicate", "duplicate", "duplicate", "duplicate", "new"]) {
        let event = NewEvent::copy_of(&Changed { order: 7, step: step.to_owned() }).unwrap();
        queue.send(&event.with_event_id(event_id(number).parse().unwrap()).with_header("tenant", "acme"));
    }
    db.psql("CREATE TABLE ledger (place serial, entry text)").unwrap();
    let database = PgConfig::new(db.url.as_str());
    let consumer = Consumer::builder("billing", database.clone(), queue.subscriber())
        .on(record)
        .with_mapping(map)
        .build()
        .unwrap();
    let _running = AbortOnDropHandle::new(tokio::spawn(consumer.run(std::future::pending::<()>())));
    wait_for("0 pending, 2 dead, 6 received");
    assert!(db.psql("SELECT reason FROM consumer_billing.dead_letters").unwrap().contains("out of stock"));

    let (mut conn, schema) = (database.connect().await.unwrap(), SchemaName::new("consumer_billing").unwrap());
    let (all, operator) = (Selector::default(), Operator::default());
    dead_letters::redrive(&mut conn, &schema, &all, &operator, Redriven::SameId, 0, 10).await.unwrap();
    wait_for("0 pending, 0 dead, 7 received");
    let expected = [(3, "first"), (4, "second"), (5, "new"), (2, "dead"), (6, "mapped")];
    let expected = expected.map(|(number, step)| format!("{} {step} acme", event_id(number)));
    assert_eq!(db.psql("SELECT entry FROM ledger ORDER BY place").unwrap(), expected.join("\n"));
}
