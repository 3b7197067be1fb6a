//! Tests of the history table: copying events in the statement that deletes them, and maintaining partitions during
//! writes.

use std::time::Duration;

use outbox_core::{Acquisition, Confirmed, Event as _, EventId, RouteReport, Selection, Store as _};
use outbox_fixtures::committed;
use outbox_pg::dead_letters::Redriven;
use outbox_pg::inbox::{Arrival, Inbox};
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::retention::missing_history_privileges;
use outbox_pg::unstable::LocalQueue;
use outbox_pg::{Outbox, PgConfig, PgStore, SchemaName, history};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use uuid::Uuid;

use crate::database::{Database, code, event, number, run};
use crate::lane::{ROUTE, Reader, confirmed, wait_until};

/// Events that cover JSON with unusual formatting, a binary payload, and present and absent headers.
const EVENTS: &str = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, \
                        headers, created_at) VALUES \
                        ('order', '1', 'placed', '{\"n\":  1.10, \"n\": 2}', NULL, NULL, '{\"tenant\": \"a\"}', '2026-01-02 03:04:05.678901Z'), \
                        ('order', 'ż', 'photo', NULL, '\\x00ff0a', 'image/png', NULL, now()), \
                        ('cart', '2', 'paid', 'null', NULL, NULL, NULL, now())";

/// Returns the event columns of every row in a table, as text.
async fn contents(conn: &mut PgConnection, table: &str) -> Vec<String> {
    let columns = "id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, \
                   created_at";
    let sql = format!("SELECT e::text FROM (SELECT {columns} FROM outbox.{table}) AS e ORDER BY id");
    sqlx::query_scalar(AssertSqlSafe(sql)).persistent(false).fetch_all(conn).await.unwrap()
}

fn history_store(database: &Database) -> PgStore {
    PgStore::new(&PgConfig::new(database.url()), "keeping").unwrap().with_history()
}

#[tokio::test]
async fn history_row_is_exact_copy_of_event() {
    let database = Database::migrated("history");
    let mut conn = database.connect().await;
    run(&mut conn, EVENTS).await.unwrap();
    let retried = "INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts) \
                   SELECT id, event_id, bucket, aggregate_type, aggregate_id, 3 FROM outbox.events WHERE id = 2";
    run(&mut conn, retried).await.unwrap();
    let written = contents(&mut conn, "events").await;
    let mut reader = Reader::with_store(history_store(&database)).await;
    let events = reader.read(10).await.events;
    reader.settle(&events).await;
    reader.settle(&events).await;
    assert_eq!(contents(&mut conn, "history").await, written);
    assert_eq!(contents(&mut conn, "events").await, [""; 0]);
    let attempts = "SELECT string_agg(attempts::text, ',' ORDER BY id) FROM outbox.history";
    let attempts: String = sqlx::query_scalar(attempts).fetch_one(&mut conn).await.unwrap();
    assert_eq!((attempts.as_str(), number(&mut conn, "SELECT count(*) FROM outbox.retries").await), ("0,3,0", 0));
}

/// Covers each statement that deletes, with and without the fallback for locked rows.
#[tokio::test]
async fn all_relays_record_from_when_one_with_a_history_joins_until_a_day_after_it() {
    let database = Database::migrated("history_shared");
    let mut conn = database.connect().await;
    let mut plain = Reader::open(database.url()).await;
    let fill = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
                SELECT 'order', i, 'placed', '1' FROM generate_series(1, 10) AS i";
    run(&mut conn, fill).await.unwrap();
    let events: Vec<_> = plain.read(10).await.events.iter().map(confirmed).collect();

    // A standby does not turn the history on.
    let (keeping, lease) = (history_store(&database), Duration::from_secs(600));
    let standby = keeping.acquire(&Selection::everything("other"), lease, &RouteReport::default()).await.unwrap();
    assert!(matches!(standby, Acquisition::Standby { .. }), "{standby:?}");
    plain.store.settle(ROUTE, &[events[0]]).await.unwrap();

    // The other relay has not renewed its lease since this one joined and left.
    let joined = keeping.acquire(&Selection::everything(ROUTE), lease, &RouteReport::default()).await.unwrap();
    let Acquisition::Owned(ownership) = joined else { panic!("{joined:?}") };
    keeping.release(&ownership).await.unwrap();
    for batch in [
        vec![events[1], events[2]],
        vec![events[3], events[8]],
        vec![Confirmed { retried: true, ..events[4] }],
        vec![Confirmed { locked: true, ..events[5] }],
    ] {
        assert_eq!(plain.store.settle(ROUTE, &batch).await.unwrap(), [0; 0]);
    }

    run(&mut conn, "UPDATE outbox.config_in_force SET history_until = history_until - interval '25 hours'")
        .await
        .unwrap();
    plain.store.settle(ROUTE, &[events[6], events[7], events[9]]).await.unwrap();

    let kept: Vec<i64> =
        sqlx::query_scalar("SELECT id FROM outbox.history ORDER BY id").fetch_all(&mut conn).await.unwrap();
    assert_eq!(kept, [1, 2, 3, 4, 5, 8].map(|index| events[index].id));
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.events").await, 0);
}

#[tokio::test]
async fn handlers_record_if_another_replica_has_a_history() {
    let database = Database::migrated("history_handlers");
    let mut conn = database.connect().await;
    run(&mut conn, EVENTS).await.unwrap();
    let written = contents(&mut conn, "events").await;
    let events = Reader::with_store(history_store(&database)).await.read(10).await.events;

    let plain = LocalQueue::new(&Inbox::default(), "billing", SchemaName::default());
    assert!(plain.complete(&mut conn, &events[0].envelope).await.unwrap());
    assert_eq!(plain.complete_all(&mut conn, &[&events[1].envelope, &events[2].envelope]).await.unwrap(), 2);
    assert_eq!(contents(&mut conn, "history").await, written);
}

/// Simulates a stale owner and the new owner settling the same events, and acknowledgements with unknown event IDs.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_settles_copy_each_event_to_history_once() {
    let database = Database::migrated("history_twice");
    let mut conn = database.connect().await;
    let fill = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
                SELECT 'order', i, 'placed', '1' FROM generate_series(1, 2000) AS i";
    run(&mut conn, fill).await.unwrap();
    let mut reader = Reader::with_store(history_store(&database)).await;
    let events: Vec<_> = reader.read(2_000).await.events.iter().map(confirmed).collect();
    let (one, two) = (history_store(&database), history_store(&database));
    let backwards: Vec<_> = events.iter().rev().copied().collect();
    let mismatched: Vec<_> =
        events.iter().map(|event| Confirmed { event_id: EventId::from_uuid(Uuid::nil()), ..*event }).collect();
    one.settle(ROUTE, &mismatched).await.unwrap();
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.events").await, 2_000);
    let (first, second) = tokio::join!(one.settle(ROUTE, &events), two.settle(ROUTE, &backwards));
    first.and(second).unwrap();
    let kept = "SELECT count(*) + count(DISTINCT id) FROM outbox.history";
    assert_eq!(number(&mut conn, kept).await, 4_000);
}

/// The history cannot enforce unique event IDs, because a unique key on a partitioned table applies only within a
/// partition. Only the consumer's inbox detects the duplicate.
#[tokio::test]
async fn event_id_reused_a_month_later_is_republished_and_deduplicated_by_the_inbox() {
    let database = Database::migrated("history_same_id");
    let (mut conn, inbox) = (database.connect().await, Inbox::default());
    inbox.create(&mut conn).await.unwrap();
    let mut reader = Reader::with_store(history_store(&database)).await;
    let written = event("paid").with_event_id(EventId::from_uuid(Uuid::now_v7()));
    for expected in [Arrival::First, Arrival::Duplicate] {
        committed!(&mut conn, |tx| Outbox::default().enqueue(tx, &written)).await.unwrap();
        let events = reader.read(10).await.events;
        assert_eq!(
            events.iter().map(|claimed| Some(claimed.envelope.event_id)).collect::<Vec<_>>(),
            [written.event_id()]
        );
        reader.settle(&events).await;
        let mut tx = conn.begin().await.unwrap();
        assert_eq!(inbox.accept(&mut tx, "billing", &events[0].envelope).await.unwrap(), expected);
        tx.commit().await.unwrap();
        // Age all rows by a month, which moves the history rows to another partition.
        extend_all(&mut conn, true).await;
        let age = "UPDATE outbox.history SET published_at = published_at - interval '1 month';
                   UPDATE inbox.processed_events SET processed_at = processed_at - interval '1 month'";
        run(&mut conn, age).await.unwrap();
    }
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.history").await, 2);
    assert_eq!(number(&mut conn, "SELECT count(DISTINCT event_id) FROM outbox.history").await, 1);
}

async fn extend(conn: &mut PgConnection, by_month: bool) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar("SELECT outbox.extend_history($1)").bind(by_month).fetch_one(conn).await
}

/// Creates all missing history partitions.
async fn extend_all(conn: &mut PgConnection, by_month: bool) {
    while extend(conn, by_month).await.unwrap() {}
}

const PARTITIONS: &str = "SELECT count(*) FROM outbox.history_partitions()";

#[tokio::test]
async fn history_partitions_cover_upcoming_days_without_gaps() {
    let database = Database::migrated("history_days");
    let mut conn = database.connect().await;
    extend_all(&mut conn, false).await;
    assert_eq!(number(&mut conn, PARTITIONS).await, 4);
    // Drop two partitions manually, then switch to monthly partitions.
    let drop = "SELECT string_agg(format('DROP TABLE %s', partition), ';') \
                  FROM (SELECT partition, row_number() OVER (ORDER BY begins_at) AS n FROM outbox.history_partitions()) AS p \
                 WHERE n IN (2, 4)";
    let drop: String = sqlx::query_scalar(drop).fetch_one(&mut conn).await.unwrap();
    run(&mut conn, &drop).await.unwrap();
    extend_all(&mut conn, true).await;
    let gaps = "SELECT count(*) FROM (SELECT begins_at, lag(ends_at) OVER (ORDER BY begins_at) AS before \
                  FROM outbox.history_partitions()) AS p WHERE begins_at <> before";
    let months = "SELECT count(*) FROM outbox.history_partitions() \
                   WHERE ends_at > now() + interval '3 days' AND ends_at = date_trunc('month', ends_at, 'UTC')";
    let now = "SELECT count(*) FROM outbox.history_partitions() WHERE now() >= begins_at AND now() < ends_at";
    let counts = [number(&mut conn, gaps).await, number(&mut conn, months).await, number(&mut conn, now).await];
    assert_eq!(counts, [0, 1, 1]);
}

/// A search and a plain query read the history while its rows are being moved from the default partition to a daily one.
#[tokio::test(flavor = "multi_thread")]
async fn history_search_finds_rows_while_they_move_to_another_partition() {
    let database = Database::migrated("history_moved");
    let (mut conn, mut searcher) = (database.connect().await, database.connect().await);
    run(&mut conn, EVENTS).await.unwrap();
    let mut reader = Reader::with_store(history_store(&database)).await;
    let events = reader.read(10).await.events;
    reader.settle(&events).await;
    let mut moving = conn.begin().await.unwrap();
    assert!(extend(&mut moving, false).await.unwrap());
    let found = tokio::spawn(async move {
        let limit = Duration::from_secs(60);
        history::find(&mut searcher, &SchemaName::default(), &Selector::default(), 0, 10, limit).await
    });
    let mut plain = database.connect().await;
    let counted = tokio::spawn(async move { number(&mut plain, "SELECT count(*) FROM outbox.history").await });
    let waits =
        "SELECT count(*) = 2 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
    wait_until(&mut moving, waits).await;
    moving.commit().await.unwrap();
    assert_eq!(found.await.unwrap().unwrap().len(), events.len());
    assert_eq!(counted.await.unwrap(), 3);
}

/// Simulates a partition's rows being rewritten between the search and the replay.
#[tokio::test]
async fn replay_enqueues_nothing_if_history_rows_were_rewritten_after_the_search() {
    let database = Database::migrated("history_elsewhere");
    let (mut conn, schema, all, anonymous) =
        (database.connect().await, SchemaName::default(), Selector::default(), Operator::default());
    let fill = "INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts) \
                SELECT i, gen_random_uuid(), 'order', i, 'placed', '1', now(), 0 FROM generate_series(1, 9) AS i";
    run(&mut conn, fill).await.unwrap();
    let limit = Duration::from_secs(60);
    let found = history::find(&mut conn, &schema, &all, 0, 10, limit).await.unwrap();
    run(&mut conn, "UPDATE outbox.history SET attempts = 1 WHERE id > 5").await.unwrap();
    let moved = history::replay(&mut conn, &schema, &all, &anonymous, Redriven::SameId, &found).await.unwrap();
    assert_eq!((moved, number(&mut conn, "SELECT count(*) FROM outbox.events").await), (None, 0));
    let found = history::find(&mut conn, &schema, &all, 0, 10, limit).await.unwrap();
    let moved = history::replay(&mut conn, &schema, &all, &anonymous, Redriven::SameId, &found).await.unwrap();
    assert_eq!((moved, number(&mut conn, "SELECT count(*) FROM outbox.events").await), (Some(9), 9));
}

#[tokio::test]
async fn missing_retention_privileges_are_reported_with_working_grants() {
    let database = Database::migrated("history_rights");
    let (schema, mut conn) = (SchemaName::default(), database.connect().await);
    assert_eq!(missing_history_privileges(&mut conn, &schema).await.unwrap(), [""; 0]);
    let role = format!("keeper_{}", database.name());
    run(&mut conn, &format!("CREATE ROLE \"{role}\"; GRANT USAGE ON SCHEMA outbox TO \"{role}\"")).await.unwrap();
    let mut maintainer = database.connect().await;
    run(&mut maintainer, &format!("SET SESSION AUTHORIZATION \"{role}\"")).await.unwrap();
    let missing = missing_history_privileges(&mut maintainer, &schema).await.unwrap();
    assert_eq!(missing.len(), 2, "{missing:?}");
    for statement in missing {
        run(&mut conn, &statement).await.unwrap();
    }
    assert_eq!(missing_history_privileges(&mut maintainer, &schema).await.unwrap(), [""; 0]);
    // The functions are `SECURITY DEFINER`, so they must not resolve table names to the caller's temporary tables.
    run(&mut maintainer, "CREATE TEMP TABLE history_default AS SELECT timestamptz '2020-01-01' AS published_at")
        .await
        .unwrap();
    extend_all(&mut maintainer, false).await;
    run(&mut maintainer, "SELECT outbox.purge_history(now(), 0)").await.unwrap();
    assert_eq!(number(&mut maintainer, "SELECT count(*) FROM pg_temp.history_default").await, 1);
    run(&mut maintainer, "DROP TABLE pg_temp.history_default").await.unwrap();
    run(&mut conn, &format!("DROP OWNED BY \"{role}\"; DROP ROLE \"{role}\"")).await.unwrap();
}

mod slow {
    use super::*;

    /// A row limit is not enough: a page of 1,000 large events would exceed the statement timeout.
    #[tokio::test]
    async fn replay_pages_are_limited_by_bytes() {
        let database = Database::migrated("history_bytes");
        let (mut conn, schema, all) = (database.connect().await, SchemaName::default(), Selector::default());
        let fill = "ALTER TABLE outbox.history_default ALTER payload_bytes SET STORAGE EXTERNAL; \
                    INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload_bytes, created_at, \
                      attempts) \
                    SELECT i, gen_random_uuid(), 'order', i, 'photo', repeat('x', 4194304)::bytea, now(), 0 \
                      FROM generate_series(1, 5) AS i";
        run(&mut conn, fill).await.unwrap();
        let found = history::find(&mut conn, &schema, &all, 0, 10, Duration::from_secs(60)).await.unwrap();
        let moved = history::replay(&mut conn, &schema, &all, &Operator::default(), Redriven::SameId, &found).await;
        assert_eq!(moved.unwrap(), Some(4));
    }

    /// Attaching a partition must not scan a large default partition while it holds a lock that blocks writers.
    #[tokio::test]
    async fn large_default_partition_does_not_block_writers_and_is_purged_in_batches() {
        const FILL: &str = "INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, \
                              attempts, published_at) \
                            SELECT i, gen_random_uuid(), 'order', i, 'placed', '1', now(), 0, now() - i % 2 * interval '9 days' \
                              FROM generate_series(1, 100000) AS i";
        let database = Database::migrated("history_large");
        let (mut conn, mut writer) = (database.connect().await, database.connect().await);
        // Disable autovacuum: the 100,000 rows would trigger it, and its lock would make the steps below time out.
        run(&mut conn, "ALTER TABLE outbox.history_default SET (autovacuum_enabled = off)").await.unwrap();
        run(&mut conn, FILL).await.unwrap();
        // Simulate a constraint left by a relay that crashed long ago. It would reject newly published events.
        let stale = "ALTER TABLE outbox.history_default ADD CONSTRAINT history_20200101 CHECK (attempts < 0) NOT VALID";
        run(&mut conn, stale).await.unwrap();
        assert!(extend(&mut conn, false).await.unwrap(), "a constraint is added");
        run(&mut writer, "BEGIN").await.unwrap();
        run(&mut writer, &FILL.replace("100000", "1")).await.unwrap();
        assert!(extend(&mut conn, false).await.unwrap(), "the constraint is validated during a concurrent write");
        assert_eq!(number(&mut conn, PARTITIONS).await, 0);
        assert_eq!(
            code(&extend(&mut conn, false).await.unwrap_err()),
            "55P03",
            "attaching the partition does not wait for the writer"
        );
        run(&mut writer, "COMMIT").await.unwrap();
        extend_all(&mut conn, false).await;
        let ahead = "SELECT count(*) FROM outbox.history_partitions() WHERE begins_at > now()";
        assert!((2..=3).contains(&number(&mut conn, ahead).await), "today's events stay in the default partition");
        let left =
            "SELECT count(*) FROM pg_constraint WHERE conrelid = 'outbox.history_default'::regclass AND contype = 'c'";
        assert_eq!(number(&mut conn, left).await, 0);

        let (mut page, mut batches, mut removed) = (Some(0_i64), 0, 0);
        while let Some(from) = page {
            let purge = "SELECT events, next FROM outbox.purge_history(now() - interval '7 days', $1)";
            let (events, next): (i64, Option<i64>) =
                sqlx::query_as(purge).bind(from).fetch_one(&mut conn).await.unwrap();
            (removed, batches, page) = (removed + events, batches + 1, next);
        }
        assert!(removed == 50_001 && batches > 2, "{removed} in {batches}");
        assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.history").await, 50_000);
    }
}
