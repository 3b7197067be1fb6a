//! Alters the tables, as an administrator or a future migration would, while producers, consumers and relays are
//! running. Relays started before and after the changes work together.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use outbox_core::wire::Received;
use outbox_pg::Outbox;
use outbox_pg::inbox::{Arrival, Inbox};
use serde_json::Value;
use sqlx::{Connection as _, PgConnection};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::load::event;
use crate::fixtures::relay::{Relay, RelayConfig};

const CHANGES: [&str; 11] = [
    "ALTER TABLE outbox.events ADD COLUMN tenant text DEFAULT 'a'",
    "ALTER TABLE outbox.retries ADD COLUMN tenant text, ALTER COLUMN last_error TYPE varchar(4096)",
    "ALTER TABLE outbox.dead_letters ADD COLUMN tenant text",
    "ALTER TABLE outbox.history ADD COLUMN tenant text",
    "ALTER TABLE outbox.scheduled ADD COLUMN tenant text",
    "ALTER TABLE outbox.buckets ALTER COLUMN route TYPE varchar(63)",
    "ALTER TABLE outbox.relays ADD COLUMN tenant text, ALTER COLUMN version TYPE varchar(100)",
    "DROP INDEX outbox.retries_next_attempt_at; CREATE INDEX other ON outbox.retries (next_attempt_at)",
    "REINDEX TABLE CONCURRENTLY outbox.events",
    "ALTER TABLE inbox.processed_events ADD COLUMN tenant text, ALTER COLUMN consumer TYPE varchar(255)",
    "INSERT INTO outbox._sqlx_migrations VALUES (99990101000000, 'later', now(), true, '', 0)",
];

/// Parts of the messages that report a slow database.
const TIMEOUTS: [&str; 6] =
    ["timeout", "timed out", "no response", "no connection", "slow", "notifications are unavailable"];

/// Repeatedly enqueues an event and accepts it into the inbox, reusing the same prepared statements.
async fn work(url: String, end: Arc<AtomicBool>) -> Vec<String> {
    let (mut conn, mut written) = (PgConnection::connect(&url).await.unwrap(), Vec::new());
    while !end.load(Relaxed) {
        let mut tx = conn.begin().await.unwrap();
        let id = Uuid::now_v7();
        let event = event(id, &id.to_string(), 1);
        let id = Outbox::default().enqueue(&mut tx, &event).await.unwrap();
        assert_eq!(
            Inbox::default().accept(&mut tx, "billing", &Received::new(id, event)).await.unwrap(),
            Arrival::First
        );
        tx.commit().await.unwrap();
        written.push(id.to_string());
        pass(Duration::from_millis(20)).await;
    }
    written
}

/// Asserts that the relay has logged no warning, except for timeouts, which a slow machine can cause.
fn assert_no_warnings(relay: &Relay) {
    for line in relay.log() {
        let text = line.to_string();
        let is_timeout = TIMEOUTS.iter().any(|timeout| text.contains(timeout));
        assert!(is_timeout || !matches!(line["level"].as_str(), Some("WARN" | "ERROR")), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn online_schema_changes_do_not_disrupt_delivery() {
    let db = Database::shared("schema_changes");
    let config = RelayConfig::new(&db.url());
    let mut conn = db.connect().await;
    Inbox::default().create(&mut conn).await.unwrap();
    let config = config.with("route.0.stdout", "{}").with("history.keep", "7d").with("relay.lease", "15s");
    let mut before = config.start().await;
    before.wait_owner().await;
    let (end, mut working) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for _ in 0..4 {
        working.spawn(work(db.url(), Arc::clone(&end)));
    }
    for change in CHANGES {
        let delivered = before.output().lines().count();
        run(&mut conn, change).await;
        until(change, || std::future::ready(before.output().lines().count() > delivered + 20)).await;
    }
    let after = config.start().await;
    until("the second relay also publishes", || std::future::ready(after.output().lines().count() > 20)).await;
    assert_no_warnings(&before);
    before.signal("TERM");
    assert_eq!(before.exit_code().await, Some(0));
    end.store(true, Relaxed);
    let written: BTreeSet<String> = working.join_all().await.into_iter().flatten().collect();
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    let output = before.output() + &after.output();
    let arrived = output.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["event_id"].clone());
    let arrived: Vec<String> = arrived.map(|id| id.as_str().unwrap().to_owned()).collect();
    assert_eq!((arrived.len(), arrived.into_iter().collect::<BTreeSet<_>>()), (written.len(), written));
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    assert_no_warnings(&after);
    assert_eq!(after.stop().await, Some(0));
}
