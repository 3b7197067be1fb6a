//! Tests of the query plans of filtered routes. Reads must use the index, stay within their ID range, and not rescan
//! another route's backlog.

use outbox_fixtures::tier::is_full;
use sqlx::PgConnection;

use crate::database::{Database, run};
use crate::slow::plans::{BEGIN, READS, assert_by_index, plan};

const FORWARD: (&str, &str) = (
    include_str!("../../../src/reader/sql/read_forward_matching.sql"),
    "bigint, bigint[], bigint, bigint, bigint, text[], text[], text[], text[], text[], text[], bigint, bigint, bigint[]",
);
const FORWARD_SIZED: (&str, &str) = (
    include_str!("../../../src/reader/sql/read_forward_sized_matching.sql"),
    "bigint, bigint[], bigint, bigint, bigint, text[], text[], text[], text[], text[], text[], bigint, bigint, bigint[]",
);
const KEYS: (&str, &str) = (
    include_str!("../../../src/reader/sql/read_keys_matching.sql"),
    "bigint, bigint[], bigint, bigint, bigint, bigint[], bigint, text[], text[], text[], text[], text[], text[], bigint",
);
const PASSED_OVER: (&str, &str) =
    (include_str!("../../../src/reader/sql/read_passed_over.sql"), "bigint, bigint, bigint[]");
const SWEEP: (&str, &str) = (
    include_str!("../../../src/reader/sql/sweep_matching.sql"),
    "bigint, bigint, bigint, text[], text[], text[], text[], text[], text[], bigint",
);

const EVENTS: u32 = 200_000;
/// Filter parameters that select cart events, which are one in 1,000.
const CARTS: &str = "'{cart}', '{%}', '{}', '{}', '{}', '{}', -1";
/// Filter parameters for a catch-all route whose earlier routes match by aggregate type, by event type and by both.
/// They leave only cart events.
const LEFT_OVER: &str = "'{%}', '{%}', '{invoice,box%}', '{late,%.late}', '{order,order}', '{chan%,paid}', -1";
const SCAN_RANGE: i64 = 100_000;

async fn fill(conn: &mut PgConnection) {
    let sql = format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
         SELECT CASE WHEN i % 1000 = 0 THEN 'cart' ELSE 'order' END, i % 5000, 'changed', '{{}}' \
           FROM generate_series(1, {EVENTS}) AS i"
    );
    run(conn, &sql).await.unwrap();
}

/// Returns the number of rows that the index scan of `events` examined.
fn rows_scanned(plan: &str) -> u32 {
    let scan = plan.split("events_pkey on events").nth(1).unwrap_or_else(|| panic!("no index scan\n{plan}"));
    let number = |text: &str, name: &str| {
        let digits = text.split(name).nth(1)?.trim_start().split([' ', '.', '\n']).next()?;
        digits.parse::<u32>().ok()
    };
    let node = scan.split("->").next().unwrap_or(scan);
    number(node, "actual rows=").unwrap_or(0) + number(node, "Rows Removed by Filter:").unwrap_or(0)
}

async fn assert_plans(conn: &mut PgConnection, state: &str) {
    let first: i64 = sqlx::query_scalar("SELECT min(id) FROM outbox.events").fetch_one(&mut *conn).await.unwrap();
    let (from, end) = (first - 1, first - 1 + i64::from(EVENTS));
    for filter in [CARTS, LEFT_OVER] {
        for (statement, most_bytes) in [(FORWARD, 16_777), (FORWARD_SIZED, 16_777_216)] {
            let without = async |conn: &mut PgConnection, after: i64, limit: u32, unwanted: &str| {
                let values =
                    format!("{after}, '{{}}', {limit}, {most_bytes}, {}, {filter}, {unwanted}", after + SCAN_RANGE);
                plan(conn, BEGIN, statement, &values).await
            };
            let read = async |conn: &mut PgConnection, after: i64, limit: u32| {
                without(conn, after, limit, "9223372036854775807, '{}'").await
            };
            let page = read(conn, from, 1000).await;
            assert_by_index(&page, READS, state);
            assert_eq!(
                rows_scanned(&page),
                u32::try_from(SCAN_RANGE).unwrap(),
                "{state}: the scan stops at the end of its ID range\n{page}"
            );
            let page = read(conn, from, 10).await;
            assert_eq!(rows_scanned(&page), 10_000, "{state}: the scan stops when the page is full\n{page}");
            let unwanted = format!("{from}, ARRAY[{}]", "hashtextextended('0', hashtextextended('cart', 0))");
            let page = without(conn, from, 10, &unwanted).await;
            assert_by_index(&page, READS, state);
            assert_eq!(rows_scanned(&page), 12_000, "{state}: the scan skips unwanted keys\n{page}");
            let page = read(conn, end, 1000).await;
            assert_eq!(rows_scanned(&page), 0, "{state}: rows below the cursor are not scanned\n{page}");
        }
        let key = "hashtextextended('0', hashtextextended('cart', 0))";
        let keys = format!("{from}, '{{}}', 1000, 16777216, {end}, ARRAY[{key}], 100000, {filter}");
        let keys = plan(conn, BEGIN, KEYS, &keys).await;
        assert_by_index(&keys, READS, state);
        assert_eq!(rows_scanned(&keys), 100_000, "{state}: the scan stops at the end of its span\n{keys}");
        let sweep = plan(conn, BEGIN, SWEEP, &format!("{from}, {end}, 10000, {filter}")).await;
        assert_by_index(&sweep, READS, state);
        assert_eq!(rows_scanned(&sweep), 10_000, "{state}: the scan stops when the page is full\n{sweep}");
    }
    let last_key = "hashtextextended('0', hashtextextended('cart', 0))";
    let tail = plan(conn, BEGIN, PASSED_OVER, &format!("{from}, {end}, ARRAY[{last_key}]")).await;
    assert_eq!(rows_scanned(&tail), 1000, "{state}: the last rows are scanned first\n{tail}");
    let whole = tail.lines().rfind(|line| line.contains("events_pkey")).unwrap();
    assert!(whole.contains("never executed"), "{state}: the last rows include the key\n{tail}");
}

#[tokio::test]
async fn filtered_statements_use_index_regardless_of_statistics() {
    let database = Database::migrated("plans_matching");
    let mut conn = database.connect().await;
    // Disable autovacuum so that only the test changes the statistics.
    for table in ["events", "retries"] {
        run(&mut conn, &format!("ALTER TABLE outbox.{table} SET (autovacuum_enabled = off)")).await.unwrap();
    }
    run(&mut conn, "VACUUM ANALYZE outbox.events, outbox.retries").await.unwrap();
    fill(&mut conn).await;
    assert_plans(&mut conn, "loaded after statistics of an empty table, no retries").await;
    let retries = "INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id) \
                   SELECT id, event_id, bucket, aggregate_type, aggregate_id FROM outbox.events";
    run(&mut conn, retries).await.unwrap();
    run(&mut conn, "ANALYZE outbox.events, outbox.retries").await.unwrap();
    assert_plans(&mut conn, "200 000 retries, analysed").await;
    if !is_full() {
        return;
    }

    run(&mut conn, "DELETE FROM outbox.events; DELETE FROM outbox.retries").await.unwrap();
    run(&mut conn, "VACUUM ANALYZE outbox.events, outbox.retries").await.unwrap();
    fill(&mut conn).await;
    assert_plans(&mut conn, "loaded again after statistics of a table that had become empty, no retries").await;
}
