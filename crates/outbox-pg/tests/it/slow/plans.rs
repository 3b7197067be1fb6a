//! Tests of the query plans of the relay's frequent statements under misleading table statistics, and of the number of
//! round trips per operation.

use outbox_core::{Condition, Renewal, RouteReport, Standing, Store as _};
use outbox_fixtures::tier::is_full;
use outbox_pg::{PgConfig, PgStore};
use outbox_testkit::services::postgres::Options;
use sqlx::{AssertSqlSafe, PgConnection};

use crate::database::{Database, run};
use crate::lane::{ROUTE, Reader, confirmed, dedicated_server, ids, insert, migrated};

pub(crate) const BEGIN: &str = include_str!("../../../src/reader/sql/read_begin.sql");
const BEGIN_WRITE: &str = include_str!("../../../src/db/sql/begin_write.sql");
const FORWARD: (&str, &str) =
    (include_str!("../../../src/reader/sql/read_forward.sql"), "bigint, bigint[], bigint, bigint, bigint");
const FORWARD_SIZED: (&str, &str) =
    (include_str!("../../../src/reader/sql/read_forward_sized.sql"), "bigint, bigint[], bigint, bigint, bigint");
const KEYS: (&str, &str) = (
    include_str!("../../../src/reader/sql/read_keys.sql"),
    "bigint, bigint[], bigint, bigint, bigint, bigint[], bigint",
);
const SWEEP: (&str, &str) = (include_str!("../../../src/reader/sql/sweep.sql"), "bigint, bigint, bigint");
const SPAN: (&str, &str) = (include_str!("../../../src/reader/sql/read_span.sql"), "bigint, bigint, bigint");
const SETTLE: (&str, &str) = (include_str!("../../../src/store/sql/settle.sql"), "bigint[], uuid[]");
const SETTLE_RANGE: (&str, &str) = (include_str!("../../../src/store/sql/settle_range.sql"), "bytea, bigint, bigint");
const SETTLE_HISTORY_RANGE: (&str, &str) =
    (include_str!("../../../src/store/sql/settle_history_range.sql"), "bytea, bigint, bigint");
const SETTLE_RETRIED: (&str, &str) =
    (include_str!("../../../src/store/sql/settle_retried.sql"), "bigint[], uuid[], bigint[], uuid[]");
const SETTLE_HISTORY: (&str, &str) =
    (include_str!("../../../src/store/sql/settle_history.sql"), "bigint[], uuid[], bigint[], uuid[]");
const LOCKED: (&str, &str) = (include_str!("../../../src/store/sql/locked.sql"), "bigint[], uuid[], bigint[], uuid[]");
const RETRY: (&str, &str) = (
    include_str!("../../../src/store/sql/retry.sql"),
    "bigint[], uuid[], integer[], integer[], float8[], text[], text[], boolean[]",
);
const ACQUIT: (&str, &str) = (include_str!("../../../src/store/sql/acquit.sql"), "bigint[], uuid[]");
const RETRY_GONE: (&str, &str) = (include_str!("../../../src/store/sql/retry_gone.sql"), "bigint[], uuid[]");
const BURY: (&str, &str) =
    (include_str!("../../../src/store/sql/bury.sql"), "bigint[], uuid[], integer[], text[], text[]");
const RETRY_STATES: (&str, &str) = (include_str!("../../../src/store/sql/retry_states.sql"), "bigint[], uuid[]");

/// Returns the `EXPLAIN ANALYZE` output for these parameter values. Unless `begin` says otherwise, it forces a custom
/// plan, because the store's unnamed statements are also planned for their actual values.
pub(crate) async fn plan(conn: &mut PgConnection, begin: &str, (sql, kinds): (&str, &str), values: &str) -> String {
    let sql = sql.replace("{schema}", "outbox");
    let begin = begin.replace("{schema}", "outbox").replace("{limit_ms}", "15000").replace("{idle_ms}", "15000");
    let begin = begin.replace("{lock_ms}", "0");
    let mode = if begin.contains("force_generic_plan") { "force_generic_plan" } else { "force_custom_plan" };
    let prepare = format!("{begin}; SET LOCAL plan_cache_mode = {mode}; PREPARE p ({kinds}) AS {sql}");
    run(conn, &prepare).await.unwrap();
    let explain = AssertSqlSafe(format!("EXPLAIN (ANALYZE, TIMING OFF, SUMMARY OFF) EXECUTE p ({values})"));
    let lines: Vec<String> = sqlx::query_scalar(explain).persistent(false).fetch_all(&mut *conn).await.unwrap();
    run(conn, "ROLLBACK; DEALLOCATE p").await.unwrap();
    lines.join("\n")
}

/// Begins a transaction with the settings of a small prepared call.
pub(crate) fn begin_generic() -> String {
    let settings = include_str!("../../../src/db/sql/call_settings.sql");
    let settings = settings.replace("$1", "0").replace("$2", "0").replace("$3", "'force_generic_plan'");
    format!("BEGIN; {}", settings.replace("$4", "NULL"))
}

/// Plan nodes that are forbidden in a read, which must use an index scan without sorting.
pub(crate) const READS: &[&str] =
    &["JIT", "Seq Scan on events", "Seq Scan on retries", "Bitmap", "Sort", "Materialize"];

/// Plan nodes that are forbidden in a write. Bitmap scans and sorts are allowed, because they cover only the written
/// IDs.
const FORBIDDEN_IN_WRITES: &[&str] = &["JIT", "Seq Scan on events", "Seq Scan on retries"];

pub(crate) fn assert_by_index(plan: &str, never: &[&str], state: &str) {
    // A sequential scan of an empty `retries` table costs nothing, so it is allowed.
    let empty = state.contains("no retries");
    for bad in never.iter().filter(|bad| !(empty && bad.contains("retries"))) {
        assert!(!plan.contains(bad), "{state}: {bad}\n{plan}");
    }
    assert!(plan.contains("events_pkey"), "{state}\n{plan}");
}

async fn fill(conn: &mut PgConnection, events: u32) {
    let sql = format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
         SELECT 'order', i % 5000, 'changed', '{{\"some\":\"payload of ordinary length, as they mostly are\"}}' \
           FROM generate_series(1, {events}) AS i"
    );
    run(conn, &sql).await.unwrap();
}

async fn assert_plans(conn: &mut PgConnection, state: &str) {
    let range = |from: i64, through: i64| {
        let ids: Vec<_> = (from..=through).map(|id| id.to_string()).collect();
        format!("'{{{}}}'", ids.join(","))
    };
    let known = range(1, 2000);
    let key = "hashtextextended('17', hashtextextended('order', 0))";
    let high = i64::MAX;
    for (from, (statement, most_bytes)) in [0, 50_000]
        .into_iter()
        .flat_map(|from| [(FORWARD, 16_777), (FORWARD_SIZED, 16_777_216)].map(|statement| (from, statement)))
    {
        let read = plan(conn, BEGIN, statement, &format!("{from}, {known}, 1000, {most_bytes}, {high}")).await;
        assert_by_index(&read, READS, state);
        let counts = read.split("actual rows=").skip(1).map(|node| node.split([' ', '.']).next().unwrap());
        let most = counts.map(|rows| rows.parse::<u32>().unwrap()).max();
        // A read from ID zero may scan 2,000 more rows, because its merge join also passes the `retries` rows of the
        // 2,000 excluded events.
        assert!(
            most.is_some_and(|most| most <= if from == 0 { 3000 } else { 1000 }),
            "{state}: rows beyond the limit were scanned\n{read}"
        );
    }
    let keys = format!("0, {known}, 1000, 16777216, {high}, ARRAY[{key}], 100000");
    assert_by_index(&plan(conn, BEGIN, KEYS, &keys).await, READS, state);
    assert_by_index(&plan(conn, BEGIN, SWEEP, &format!("0, {high}, 10000")).await, READS, state);
    assert_by_index(&plan(conn, BEGIN, SPAN, &format!("0, {high}, 99999")).await, READS, state);
    let ids = range(100_001, 101_000);
    let event_ids = "array_fill(gen_random_uuid(), ARRAY[1000])";
    assert_by_index(&plan(conn, BEGIN_WRITE, SETTLE, &format!("{ids}, {event_ids}")).await, FORBIDDEN_IN_WRITES, state);
    for settle in [SETTLE_RANGE, SETTLE_HISTORY_RANGE] {
        let ranged = plan(conn, BEGIN_WRITE, settle, "decode(repeat('00', 16000), 'hex'), 100001, 101000").await;
        assert_by_index(&ranged, FORBIDDEN_IN_WRITES, state);
        assert!(!ranged.contains("SubPlan"), "{state}: event IDs are matched by a subplan\n{ranged}");
    }
    let retried = format!("{ids}, {event_ids}, {ids}, {event_ids}");
    assert_by_index(&plan(conn, BEGIN_WRITE, SETTLE_RETRIED, &retried).await, FORBIDDEN_IN_WRITES, state);
    assert_by_index(&plan(conn, BEGIN_WRITE, SETTLE_HISTORY, &retried).await, FORBIDDEN_IN_WRITES, state);
    let copied = format!("{ids}, {event_ids}, '{{}}', '{{}}'");
    assert_by_index(&plan(conn, BEGIN_WRITE, SETTLE_HISTORY, &copied).await, FORBIDDEN_IN_WRITES, state);
    let (range, few) = ("'', 100001, 100001", "'{100001}', ARRAY[gen_random_uuid()]");
    let with_retries = &format!("{few}, {few}");
    for (settle, values) in [
        (SETTLE, few),
        (SETTLE_RANGE, range),
        (SETTLE_HISTORY_RANGE, range),
        (SETTLE_RETRIED, with_retries),
        (SETTLE_HISTORY, with_retries),
    ] {
        assert_by_index(&plan(conn, &begin_generic(), settle, values).await, FORBIDDEN_IN_WRITES, state);
    }
    assert_by_index(&plan(conn, BEGIN_WRITE, LOCKED, &retried).await, FORBIDDEN_IN_WRITES, state);
    let of = |value: &str| format!("array_fill({value}, ARRAY[1000])");
    let (text, number) = (of("'x'::text"), of("1"));
    let (delay, no) = (of("1.0::float8"), of("false"));
    let values = format!("{ids}, {event_ids}, {number}, {number}, {delay}, {text}, {text}, {no}");
    assert_by_index(&plan(conn, BEGIN_WRITE, RETRY, &values).await, FORBIDDEN_IN_WRITES, state);
    let values = format!("{ids}, {event_ids}, {number}, {text}, {text}");
    assert_by_index(&plan(conn, BEGIN_WRITE, BURY, &values).await, FORBIDDEN_IN_WRITES, state);
    assert_by_index(&plan(conn, BEGIN_WRITE, ACQUIT, &format!("{ids}, {event_ids}")).await, FORBIDDEN_IN_WRITES, state);
    let gone = plan(conn, BEGIN_WRITE, RETRY_GONE, &format!("{ids}, {event_ids}")).await;
    assert!(!gone.contains("Seq Scan on retries"), "{state}\n{gone}");
    assert_by_index(
        &plan(conn, BEGIN_WRITE, RETRY_STATES, &format!("{ids}, {event_ids}")).await,
        FORBIDDEN_IN_WRITES,
        state,
    );
}

#[tokio::test]
async fn statements_use_index_regardless_of_statistics() {
    let database = Database::migrated("plans");
    let mut conn = database.connect().await;
    // Disable autovacuum so that only the test changes the statistics.
    for table in ["events", "retries"] {
        run(&mut conn, &format!("ALTER TABLE outbox.{table} SET (autovacuum_enabled = off)")).await.unwrap();
    }
    run(&mut conn, "VACUUM ANALYZE outbox.events, outbox.retries").await.unwrap();
    fill(&mut conn, 200_000).await;
    assert_plans(&mut conn, "loaded after statistics of an empty table, no retries").await;
    let retries = "INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id) \
                   SELECT id, event_id, bucket, aggregate_type, aggregate_id FROM outbox.events";
    run(&mut conn, retries).await.unwrap();
    assert_plans(&mut conn, "200 000 retries").await;
    run(&mut conn, "ANALYZE outbox.events, outbox.retries").await.unwrap();
    assert_plans(&mut conn, "200 000 retries, analysed").await;
    run(&mut conn, "DELETE FROM outbox.events; DELETE FROM outbox.retries").await.unwrap();
    assert_plans(&mut conn, "all deleted").await;
    if !is_full() {
        return;
    }

    run(&mut conn, "VACUUM ANALYZE outbox.events, outbox.retries").await.unwrap();
    fill(&mut conn, 200_000).await;
    assert_plans(&mut conn, "loaded again after statistics of a table that had become empty, no retries").await;
}

#[tokio::test]
async fn read_respects_its_row_limit_when_planner_methods_are_disabled() {
    let database = Database::migrated("limits");
    let mut conn = database.connect().await;
    fill(&mut conn, 2000).await;
    let role = format!("hobbled_{}", database.name());
    run(&mut conn, &format!("CREATE ROLE \"{role}\" LOGIN SUPERUSER")).await.unwrap();
    for method in ["hashjoin", "mergejoin", "material", "memoize", "hashagg", "sort", "indexscan", "nestloop"] {
        run(&mut conn, &format!("ALTER ROLE \"{role}\" SET enable_{method} = off")).await.unwrap();
    }
    let url = database.url().replace("postgres://postgres", &format!("postgres://{role}"));
    let mut reader = Reader::open(&url).await;
    let mut next = 1;
    for _ in 0..4 {
        let events = reader.read(10).await.events;
        assert_eq!(ids(&events), (next..next + 10).collect::<Vec<i64>>());
        next += 10;
        reader.settle(&events).await;
    }
    let left: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox.events").fetch_one(&mut conn).await.unwrap();
    assert_eq!(left, 2000 - 40, "settling deletes only the acknowledged events");
    reader.store.close().await;
    run(&mut conn, &format!("DROP ROLE \"{role}\"")).await.unwrap();
}

#[tokio::test]
async fn reads_and_settles_use_expected_number_of_round_trips() {
    let server = dedicated_server(Options::default().with_setting("log_statement", "all"));
    let mut conn = migrated(&server).await;
    for _ in 0..10 {
        insert(&mut conn, "a").await;
    }
    let mut reader = Reader::open(&server.url()).await;
    // The server logs one line for each client message that contains statements.
    let messages = || {
        let log = std::fs::read_to_string(server.log()).unwrap();
        log.lines().filter(|line| line.contains("LOG:  execute ") || line.contains("LOG:  statement: ")).count()
    };
    let before = messages();
    let events = reader.read(100).await.events;
    assert_eq!(events.len(), 10);
    let after_read = messages();
    reader.settle(&events).await;
    let after_settle = messages();
    // A read takes three messages: the watermark sample together with `BEGIN`, the query, and `COMMIT`.
    assert_eq!((after_read - before, after_settle - after_read), (3, 1));

    // Events now arrive one at a time, and each read takes one message.
    let mut trickle = Vec::new();
    for _ in 0..4 {
        insert(&mut conn, "a").await;
        let before = messages();
        assert_eq!(reader.read(100).await.events.len(), 1);
        let found = messages();
        assert!(reader.read(100).await.events.is_empty());
        trickle.push((found - before, messages() - found));
    }
    assert_eq!(trickle, [(1, 1); 4]);

    // Writing history needs no extra round trip.
    let history_store = PgStore::new(&PgConfig::new(server.url()), "keeping").unwrap().with_history();
    let confirmed: Vec<_> = events.iter().map(confirmed).collect();
    history_store.settle(ROUTE, &confirmed).await.unwrap();
    let before = messages();
    history_store.settle(ROUTE, &confirmed).await.unwrap();
    assert_eq!(messages() - before, 1);
}

#[tokio::test]
async fn lease_renewal_takes_one_message_and_returns_how_many_buckets_the_relay_should_own() {
    let server = dedicated_server(Options::default().with_setting("log_statement", "all"));
    let mut conn = migrated(&server).await;
    insert(&mut conn, "a").await;
    let reader = Reader::open(&server.url()).await;
    let logged = |text: &str| {
        let log = std::fs::read_to_string(server.log()).unwrap();
        log.lines().filter(|line| line.contains("LOG:  ") && line.contains(text)).count()
    };
    assert!(
        reader.store.renew(&reader.ownership, &Condition::default(), &RouteReport::default()).await.unwrap().is_held()
    );
    let before = (logged("execute "), logged("statement: "));
    let renewal = reader.store.renew(&reader.ownership, &Condition::default(), &RouteReport::default()).await.unwrap();
    let Renewal::Held { standing, .. } = renewal else { panic!("the lease was lost") };
    assert_eq!(standing, Standing { relays: 1, share: 64, free: 0 });
    assert_eq!((logged("execute ") - before.0, logged("statement: ") - before.1), (0, 1));
}
