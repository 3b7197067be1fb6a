//! `migrate up` beside busy producers, while a relay of the last release delivers their events.

use sqlx::{Connection as _, PgConnection};
use tokio_util::sync::CancellationToken;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::load::{self, Background, FirstStep, Load};
use crate::fixtures::polling::{until_command, until_rows};
use crate::fixtures::relay::RelayConfig;

/// Schedules an event that is due at once, for an aggregate of its own.
const SCHEDULE: &str = "
    WITH made AS (INSERT INTO ledger VALUES (gen_random_uuid(), gen_random_uuid()::text, 1) RETURNING *)
    INSERT INTO outbox.scheduled (event_id, aggregate_type, aggregate_id, event_type, payload, due_at)
    SELECT event_id, 'order', aggregate, 'order.reminded', '{}', now() FROM made";

const WAITING: &str = "SELECT (SELECT count(*) FROM outbox.events) + count(*) FROM outbox.scheduled";

/// Writes to `events` and `scheduled` in one transaction, in alternating order. Panics if a statement fails.
async fn write_to_both_tables(mut conn: PgConnection, stop: CancellationToken) {
    let mut schedules_first = false;
    while !stop.is_cancelled() {
        let mut tx = conn.begin().await.unwrap();
        if schedules_first {
            run(&mut tx, SCHEDULE).await;
        }
        load::write(&mut tx, "reminded").await.unwrap();
        run(&mut tx, "SELECT pg_sleep(0.02)").await;
        if !schedules_first {
            run(&mut tx, SCHEDULE).await;
        }
        tx.commit().await.unwrap();
        schedules_first = !schedules_first;
    }
}

/// Starts writers that compete for a few aggregates.
fn start_writers(db: &Database, first_step: FirstStep) -> Background {
    let load = Load { writers: 6, aggregates: 5, pause_ms: 0..11, first_step, ..Load::ordinary(usize::MAX) };
    Background::with_load(&db.url(), &load)
}

/// Waits until the writers have committed 200 more events, and the relay has delivered them.
async fn wait_for_progress(db: &Database) {
    let committed = async || db.number("SELECT count(*) FROM ledger WHERE aggregate LIKE 'written-%'").await;
    let target = committed().await + 200;
    until("more events are committed", async || committed().await >= target).await;
    load::wait_delivered(db, "outbox").await;
}

/// `install` is the release's command that creates the schema. `first_step` must be one whose order that schema keeps.
async fn migrate_under_load(install: &str, first_step: FirstStep) {
    let db = Database::unmigrated("released_migration");
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    let current = endpoint.configure(RelayConfig::new(&db.url()));
    let released = current.released();
    expect(call(&released, install), 0, &[]);
    expect(call(&current, "migrate status"), 1, &["pending"]);
    load::prepare(&db).await;

    let relay = released.start_with(&[]).await;
    let writers = start_writers(&db, first_step);
    let stop = CancellationToken::new();
    let scheduler = tokio::spawn(write_to_both_tables(db.connect().await, stop.clone()));
    wait_for_progress(&db).await;

    // A stalled machine can hold a lock for longer than the migration waits.
    until_command("the migration succeeds", async || {
        let (code, text) = call(&current, "migrate up");
        assert!(code == 0 || text.contains("timed out waiting for a table lock"), "{text}");
        code == 0
    })
    .await;
    expect(call(&current, "migrate status"), 0, &[]);
    expect(call(&released, "check --connect"), 0, &[]);

    // The migrated schema also keeps the order of writers that insert before they lock.
    let late_lockers = start_writers(&db, FirstStep::Insert);
    wait_for_progress(&db).await;
    relay.wait_owner().await;

    stop.cancel();
    scheduler.await.unwrap();
    writers.stop().await;
    late_lockers.stop().await;
    until_rows(&db.url(), WAITING, "0").await;
    assert_eq!(relay.stop().await, Some(0));

    let verdict = load::history(&db).await.judge(endpoint.arrived().await);
    assert!(verdict.holds(), "{verdict}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
async fn released_relay_keeps_delivering_through_the_migration() {
    Box::pin(migrate_under_load("migrate up", FirstStep::Lock)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary; run `cargo xtask compat`"]
async fn released_relay_keeps_delivering_while_its_order_trigger_is_replaced() {
    Box::pin(migrate_under_load("migrate up --order-at-commit", FirstStep::Insert)).await;
}
