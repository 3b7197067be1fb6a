//! Holds a budget for the trigger that keeps order at commit.
//!
//! `pg_stat_statements` counts what the trigger runs in a producer's commit. No relay runs, and the test decides the
//! order of all statements, so the counts depend on no timer.

use outbox_testkit::services::postgres::Options;
use sqlx::PgConnection;

use crate::fixtures::database::{Database, number, run};

/// A transaction, and the most that its trigger may use.
struct Case {
    name: &'static str,
    events: i64,
    /// The aggregate of an event that another transaction commits first. The producer's own is `own`.
    neighbour: Option<&'static str>,
    statements: i64,
    pages: i64,
    renumbered: i64,
}

const CASES: [Case; 7] = [
    Case { name: "one event, alone", events: 1, neighbour: None, statements: 0, pages: 0, renumbered: 0 },
    Case { name: "few events, alone", events: 10, neighbour: None, statements: 0, pages: 0, renumbered: 0 },
    Case { name: "bulk, alone", events: 2000, neighbour: None, statements: 1, pages: 100, renumbered: 0 },
    Case { name: "one event", events: 1, neighbour: Some("other"), statements: 1, pages: 10, renumbered: 0 },
    Case { name: "few events", events: 10, neighbour: Some("other"), statements: 2, pages: 20, renumbered: 0 },
    Case { name: "bulk", events: 2000, neighbour: Some("other"), statements: 2, pages: 200, renumbered: 0 },
    Case { name: "overtaken", events: 1, neighbour: Some("own"), statements: 4, pages: 50, renumbered: 1 },
];

const LAST_ID: &str = "SELECT last_value FROM outbox.events_id_seq";

fn insert(aggregate: &str, events: i64) -> String {
    format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', '{aggregate}', 'placed', '{{}}' FROM generate_series(1, {events});"
    )
}

/// Runs the transaction, and resets the statistics just before its commit. Returns the number of renumbered events.
async fn write(case: &Case, producer: &mut PgConnection, other: &mut PgConnection) -> i64 {
    run(producer, &format!("BEGIN; {}", insert("own", case.events))).await;
    if let Some(aggregate) = case.neighbour {
        run(other, &insert(aggregate, 1)).await;
    }

    let last_id = number(other, LAST_ID).await;
    run(other, "SELECT pg_stat_statements_reset()").await;
    run(producer, "COMMIT").await;
    number(other, LAST_ID).await - last_id
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_stays_within_its_budget() {
    let options = Options::default()
        .with_setting("shared_preload_libraries", "pg_stat_statements")
        .with_setting("pg_stat_statements.track", "none")
        .with_setting("pg_stat_statements.track_planning", "on")
        .with_setting("pg_stat_statements.track_utility", "off")
        .with_setting("autovacuum", "off");
    let db = Database::own_with(options).await;
    let (mut producer, mut other) = (db.connect().await, db.connect().await);
    run(&mut other, "CREATE EXTENSION pg_stat_statements; ANALYZE").await;
    run(&mut producer, "SET pg_stat_statements.track = 'all'").await;

    // The session plans for an empty table, and keeps those plans.
    for case in CASES.iter().rev() {
        write(case, &mut producer, &mut other).await;
    }

    for table in ["small", "full of dead rows"] {
        if table != "small" {
            run(&mut other, &format!("{} DELETE FROM outbox.events", insert("own", 50_000))).await;
        }

        for case in &CASES {
            let name = format!("{}, table {table}", case.name);
            assert_eq!(write(case, &mut producer, &mut other).await, case.renumbered, "{name}");

            for (count, allowed) in
                [("calls", case.statements), ("plans", 0), ("shared_blks_hit + shared_blks_read", case.pages)]
            {
                let sum = format!("SELECT coalesce(sum({count}), 0)::bigint FROM pg_stat_statements");
                let used = number(&mut other, &sum).await;
                assert!(used <= allowed, "{name}: {count} is {used}, of {allowed}");
                assert!(used > 0 || allowed == 0, "{name}: {count} was not measured");
            }
        }
    }
}
