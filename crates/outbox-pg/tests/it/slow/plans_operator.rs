//! Tests that the work of an operator's list or change follows its size, even if the statistics say that the tables
//! are empty. They say so after a quiet period, until the next analysis.

use std::time::Duration;

use outbox_pg::operator::{Selector, begin_read_only};
use outbox_pg::{SchemaName, blocked, retries};
use sqlx::PgConnection;

use super::plans::plan;
use crate::database::{Database, number, run};

const BEGIN_WRITE: &str = include_str!("../../../src/db/sql/begin_write.sql");

/// The number of blocked events, and also that of retrying events.
const FAILED: u32 = 1_000;

const SEEM_EMPTY: &str = "
    UPDATE pg_class SET reltuples = 0, relpages = 1
     WHERE relnamespace = 'outbox'::regnamespace AND relname ~ '^(events|retries|dead_letters|scheduled)'";

/// Writes 10,000 events, each with its row ID as its event ID. The first are blocked, and the next are retrying.
async fn with_stale_statistics(database: &Database) -> PgConnection {
    let sql = format!(
        "ALTER TABLE outbox.events SET (autovacuum_enabled = off);
         ALTER TABLE outbox.retries SET (autovacuum_enabled = off);
         INSERT INTO outbox.events (event_id, aggregate_type, aggregate_id, event_type, payload)
         SELECT lpad(to_hex(n), 32, '0')::uuid, 'order', n, 'changed', to_json(repeat('x', 300))
           FROM generate_series(1, 10000) AS n;
         INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked)
         SELECT id, event_id, bucket, aggregate_type, aggregate_id, id <= {FAILED}
           FROM outbox.events ORDER BY id LIMIT 2 * {FAILED};
         {SEEM_EMPTY}"
    );
    let mut conn = database.connect().await;
    run(&mut conn, &sql).await.unwrap();
    conn
}

/// Returns a counter of the rows that this session has read from `events` and its index. It is not reset during a
/// transaction.
async fn events_read(conn: &mut PgConnection) -> i64 {
    let sql = "SELECT pg_stat_get_xact_tuples_returned('outbox.events'::regclass)
                      + pg_stat_get_xact_tuples_returned('outbox.events_pkey'::regclass)";
    number(conn, sql).await
}

#[tokio::test]
async fn lists_read_one_event_for_each_failed_event() {
    let database = Database::migrated("plans_lists");
    let mut conn = with_stale_statistics(&database).await;
    let schema = SchemaName::default();
    let mut tx = begin_read_only(&mut conn, Duration::from_secs(300)).await.unwrap();

    for (event_type, expected) in [("changed", FAILED as usize), ("absent", 0)] {
        let selector = Selector::default().with_event_type(event_type);
        let before = events_read(&mut tx).await;
        assert_eq!(blocked::list(&mut tx, &schema, &selector, 0, FAILED).await.unwrap().len(), expected);
        assert_eq!(retries::list(&mut tx, &schema, &selector, 0, FAILED).await.unwrap().len(), expected);

        // The planner may read a few more, to find the ends of the index.
        let read = events_read(&mut tx).await - before;
        assert!((2_000..2_100).contains(&read), "{event_type}: read {read} events");
    }
}

#[tokio::test]
async fn page_of_the_backlog_reads_only_its_own_events() {
    let database = Database::migrated("plans_page");
    let mut conn = with_stale_statistics(&database).await;
    // The columns' statistics outlast the rows, and make an index scan seem expensive.
    run(&mut conn, &format!("ANALYZE outbox.events; {SEEM_EMPTY}")).await.unwrap();
    let begin = include_str!("../../../src/admin/sql/operator_read_only.sql");
    let page_end = include_str!("../../../src/admin/events/sql/undelivered_page_end.sql");

    let steps = plan(&mut conn, begin, (page_end, "bigint, bigint"), "5000, 100").await;
    assert!(steps.contains("events_pkey") && !steps.contains("Sort"), "{steps}");
}

#[tokio::test]
async fn changes_do_not_compare_all_pairs_of_rows() {
    let database = Database::migrated("plans_changes");
    let mut conn = with_stale_statistics(&database).await;
    let ids: Vec<_> = (1..=FAILED).map(|id| id.to_string()).collect();
    let event_ids: Vec<_> = (1..=FAILED).map(|id| format!("{id:032x}")).collect();
    let values = format!("'{{{}}}', '{{{}}}', false", ids.join(","), event_ids.join(","));

    for sql in [
        include_str!("../../../src/admin/sql/blocked_retry.sql"),
        include_str!("../../../src/admin/sql/blocked_skip.sql"),
        include_str!("../../../src/admin/sql/dead_letters_discard.sql"),
        include_str!("../../../src/admin/sql/dead_letters_redrive.sql"),
        include_str!("../../../src/admin/sql/scheduled_cancel.sql"),
    ] {
        let sql = sql.replace("{new_event_id}", "gen_random_uuid()");
        let steps = plan(&mut conn, BEGIN_WRITE, (&sql, "bigint[], uuid[], boolean"), &values).await;
        assert!(steps.contains("hashed SubPlan"), "the IDs are not matched by a hash table\n{steps}");
        assert!(!steps.contains("Join Filter") && !steps.contains("Seq Scan"), "{steps}");
    }
}
