//! Tests that source clean-up deletes copied rows, keeps all others, and never stops capture.

use std::time::Duration;

use outbox_fixtures::tier::workload;
use outbox_fixtures::wait::until;
use outbox_pg::operator::Operator;
use outbox_pg::wal::{RowFilter, Start, TableMapping};
use outbox_pg::{SchemaName, migrate};
use sqlx::Executor as _;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use crate::wal::fixture::{Fixture, Running, TABLE, insert, logical};

const KEY: &str = "ALTER TABLE outboxevent ADD PRIMARY KEY (id)";
const HOUR: Duration = Duration::from_hours(1);

fn retained(retention: Duration) -> TableMapping {
    TableMapping::new("public.outboxevent").with_retention(retention)
}

/// Starts a server whose source table has a primary key, and runs `ddl`.
async fn keyed(ddl: &str, table: TableMapping) -> Fixture {
    let mut pg = Fixture::with(logical(), &format!("{TABLE}; {KEY}; {ddl}")).await;
    pg.config.tables = vec![table];
    pg
}

/// The event types of the source rows, in alphabetical order.
async fn rows(pg: &Fixture) -> String {
    pg.sql("SELECT string_agg(type, ' ' ORDER BY type) FROM outboxevent").await
}

async fn until_rows_are(pg: &Fixture, expected: &str) {
    until(&format!("source rows {expected:?}"), async || rows(pg).await == expected).await;
}

async fn count(pg: &Fixture, rows: &str) -> u64 {
    pg.sql(&format!("SELECT count(*) FROM {rows}")).await.parse().unwrap()
}

/// Waits until the task, `check` and `status` all report a clean-up failure that contains `text`, and asserts that
/// capture is not halted.
async fn reports(pg: &Fixture, capture: &Running, text: &str) {
    until(text, async || {
        let findings = pg.admin().check().await.unwrap();
        let status = pg.admin().status().await.unwrap();
        capture.health.cleanup_problem().is_some_and(|error| error.to_string().contains(text))
            && findings.iter().any(|finding| finding.text.contains(text))
            && status.cleanup_problem.is_some_and(|problem| problem.contains(text))
    })
    .await;
    assert_eq!(capture.health.halted(), None);
}

async fn recovers(pg: &Fixture, capture: &Running) {
    until("clean-up recovers", async || {
        capture.health.cleanup_problem().is_none() && pg.admin().status().await.unwrap().cleanup_problem.is_none()
    })
    .await;
}

/// Inserts rows until one is deleted, because capture skips recording for a moment after a failure.
async fn deletes_new_rows(pg: &Fixture, capture: &Running) {
    let before = capture.health.deleted_rows();
    until("a deleted row", async || {
        pg.sql(&insert("new")).await;
        capture.health.deleted_rows() > before
    })
    .await;
}

#[tokio::test]
async fn rows_are_deleted_after_the_retention_and_not_before() {
    let pg = keyed("", retained(HOUR)).await;
    pg.init().await;
    let capture = pg.capture();
    pg.sql(&insert("a")).await;
    pg.expect("a").await;
    pg.sql(&insert("b")).await;
    pg.expect("a b").await;
    assert_eq!(rows(&pg).await, "a b");

    pg.sql(
        "UPDATE outbox.capture_copied SET copied_at = now() - interval '1 minute'
                * CASE id WHEN (SELECT min(id) FROM outbox.capture_copied) THEN 61 ELSE 45 END",
    )
    .await;
    until("a deleted row", async || capture.health.deleted_rows() == 1).await;
    assert_eq!(rows(&pg).await, "b");
    assert_eq!(count(&pg, "outbox.capture_copied").await, 1);
    assert_eq!(pg.event_types().await, "a b");
}

#[tokio::test]
async fn rows_from_before_init_filtered_rows_and_defects_are_kept() {
    let mut table = retained(Duration::ZERO).with_filter(RowFilter::new("aggregatetype", ["order"]));
    table.created_at = Some("time".to_owned());
    table.time_zone = Some("UTC".to_owned());
    let ddl = format!("ALTER TABLE outboxevent ADD time text; {}", insert("before"));
    let pg = keyed(&ddl, table).await;
    pg.init().await;
    let _capture = pg.capture();
    // Capture itself finds the first defect, and the server rejects the second.
    pg.sql(
        "INSERT INTO outboxevent (type, aggregatetype, aggregateid, time)
         VALUES ('first', 'order', '1', NULL), ('filtered', 'invoice', '1', NULL), ('malformed', 'order', NULL, NULL),
                ('rejected', 'order', '1', 'not a time'), ('last', 'order', '1', NULL)",
    )
    .await;
    pg.expect("first malformed rejected last").await;
    until("no records", async || count(&pg, "outbox.capture_copied").await == 0).await;
    assert_eq!(rows(&pg).await, "before filtered malformed rejected");
}

#[tokio::test]
async fn backfilled_rows_are_deleted_in_small_batches() {
    let ddl = format!("{} INSERT INTO outboxevent (type) SELECT 'b' FROM generate_series(1, 2500)", insert("a"));
    let mut pg = keyed(&ddl, retained(Duration::ZERO)).await;
    pg.config.batch_size = 2000;
    pg.publish().await;
    let start = Start::Backfill { order_by: "type".to_owned(), since: Some("b".to_owned()) };
    assert_eq!(pg.admin().init(&start, &Operator::default(), drop).await, Ok(Some(2500)));
    assert_eq!(pg.sql("SELECT sum(key_count), max(key_count) FROM outbox.capture_copied").await, "2500|1000");

    let capture = pg.capture();
    until("2,500 deleted rows", async || capture.health.deleted_rows() == 2500).await;
    assert_eq!(rows(&pg).await, "a");
}

#[tokio::test]
async fn partitioned_table_is_cleaned_up_by_its_composite_key() {
    let ddl = format!(
        r#"{TABLE} PARTITION BY HASH (id);
           ALTER TABLE outboxevent ADD "Writer's ""Day""" timestamptz DEFAULT now(), ADD shard char(3) DEFAULT 'ab';
           ALTER TABLE outboxevent ADD PRIMARY KEY (id, "Writer's ""Day""", shard);
           CREATE TABLE even PARTITION OF outboxevent FOR VALUES WITH (MODULUS 2, REMAINDER 0);
           CREATE TABLE odd PARTITION OF outboxevent FOR VALUES WITH (MODULUS 2, REMAINDER 1);
           INSERT INTO outboxevent (type) SELECT 'before' FROM generate_series(1, 50)"#
    );
    let mut pg = Fixture::with(logical(), &ddl).await;
    pg.config.tables = vec![retained(Duration::ZERO).with_retention_key(["id", "Writer's \"Day\"", "shard"])];
    pg.init().await;
    let capture = pg.capture();
    // The new rows share their IDs with rows that were never copied.
    pg.sql("INSERT INTO outboxevent (id, type) SELECT id, 'after' FROM outboxevent").await;
    until("50 deleted rows", async || capture.health.deleted_rows() >= 50).await;
    assert_eq!(pg.sql("SELECT type, count(*) FROM outboxevent GROUP BY type").await, "before|50");
}

#[tokio::test]
async fn key_without_a_unique_index_is_reported_while_capture_continues() {
    let ddl = format!(
        "{TABLE}; CREATE INDEX ON outboxevent (id); CREATE UNIQUE INDEX ON outboxevent (id, type);
         CREATE UNIQUE INDEX ON outboxevent (id) WHERE type = 'a'; CREATE UNIQUE INDEX ON outboxevent ((id::text || type))"
    );
    let mut pg = Fixture::with(logical(), &ddl).await;
    pg.config.tables = vec![retained(Duration::ZERO)];
    pg.init().await;
    let capture = pg.capture();
    pg.sql(&insert("a")).await;
    reports(&pg, &capture, "no unique index covers the key (id)").await;
    pg.sql(&insert("b")).await;
    pg.expect("a b").await;
    assert_eq!(rows(&pg).await, "a b");

    pg.sql("CREATE UNIQUE INDEX ON outboxevent (id) INCLUDE (type)").await;
    until_rows_are(&pg, "").await;
    recovers(&pg, &capture).await;
}

#[tokio::test]
async fn missing_privilege_is_reported_while_capture_continues() {
    let mut pg = keyed("", retained(Duration::ZERO)).await;
    let roles = migrate::roles_sql(&SchemaName::default());
    pg.sql(&roles).await;
    pg.sql("CREATE ROLE relay LOGIN IN ROLE outbox_relay").await;
    pg.database.url = pg.server.url().replace("postgres@", "relay@");
    pg.init().await;
    let capture = pg.capture();
    pg.sql(&insert("a")).await;
    until_rows_are(&pg, "").await;

    pg.sql("REVOKE DELETE ON outboxevent FROM relay").await;
    reports(&pg, &capture, "GRANT SELECT (id), DELETE ON public.outboxevent TO relay").await;
    pg.sql(&insert("b")).await;
    pg.expect("a b").await;
    pg.sql("GRANT DELETE ON outboxevent TO relay").await;
    until_rows_are(&pg, "").await;

    pg.sql("REVOKE ALL ON outbox.capture_copied FROM relay").await;
    pg.sql(&insert("unrecorded")).await;
    pg.expect("a b unrecorded").await;
    reports(&pg, &capture, "ON outbox.capture_copied TO relay").await;
    pg.sql(&roles).await;
    deletes_new_rows(&pg, &capture).await;
    recovers(&pg, &capture).await;
    assert_eq!(count(&pg, "outboxevent WHERE type = 'unrecorded'").await, 1);
}

#[tokio::test]
async fn capture_continues_while_the_record_table_is_locked_or_missing() {
    let pg = keyed("", retained(Duration::ZERO)).await;
    pg.init().await;
    let capture = pg.capture();
    let mut session = pg.session("BEGIN; LOCK outbox.capture_copied").await;
    pg.sql(&insert("locked")).await;
    pg.expect("locked").await;
    session.execute("DROP TABLE outbox.capture_copied; COMMIT").await.unwrap();
    pg.sql(&insert("missing")).await;
    pg.expect("locked missing").await;
    reports(&pg, &capture, "capture_copied does not exist").await;

    let script = pg.admin().setup_sql().unwrap();
    pg.sql(script.split_once("CREATE PUBLICATION").unwrap().0).await;
    deletes_new_rows(&pg, &capture).await;
    recovers(&pg, &capture).await;
    assert_eq!(count(&pg, "outboxevent WHERE type <> 'new'").await, 2);
}

#[tokio::test]
async fn failing_delete_is_reported_by_every_relay_and_retried() {
    let ddl = "CREATE TABLE receipts (event uuid REFERENCES outboxevent DEFERRABLE INITIALLY DEFERRED)";
    let pg = keyed(ddl, retained(Duration::ZERO)).await;
    pg.init().await;
    let (first, second) = (pg.capture(), pg.capture());
    pg.sql(&format!("{} INSERT INTO receipts SELECT id FROM outboxevent", insert("a"))).await;
    reports(&pg, &first, "foreign key").await;
    reports(&pg, &second, "foreign key").await;
    pg.sql(&insert("b")).await;
    pg.expect("a b").await;

    pg.sql("DELETE FROM receipts").await;
    until_rows_are(&pg, "").await;
    recovers(&pg, &first).await;
}

#[tokio::test]
async fn records_do_not_apply_after_the_retention_is_removed_or_the_key_changes() {
    let mut pg = keyed("CREATE UNIQUE INDEX ON outboxevent (type)", retained(HOUR)).await;
    pg.init().await;
    let capture = pg.capture();
    pg.sql(&insert("a")).await;
    pg.expect("a").await;
    drop(capture);
    pg.until_slot_is_free().await;
    pg.sql("UPDATE outbox.capture_copied SET copied_at = now() - interval '2 hours'").await;

    pg.config.tables = vec![TableMapping::new("public.outboxevent")];
    let capture = pg.capture();
    pg.sql(&insert("b")).await;
    pg.expect("a b").await;
    assert_eq!(count(&pg, "outbox.capture_copied").await, 1);
    drop(capture);
    pg.until_slot_is_free().await;

    pg.config.tables = vec![retained(Duration::ZERO).with_retention_key(["type"])];
    let _capture = pg.capture();
    pg.sql(&insert("c")).await;
    pg.expect("a b c").await;
    until("no records", async || count(&pg, "outbox.capture_copied").await == 0).await;
    assert_eq!(rows(&pg).await, "a b");
}

#[tokio::test]
async fn records_do_not_apply_to_a_new_table_with_the_same_name_and_keys() {
    let mut pg = keyed("", retained(HOUR)).await;
    pg.init().await;
    let capture = pg.capture();
    pg.sql(&insert("a")).await;
    pg.expect("a").await;
    drop(capture);
    pg.until_slot_is_free().await;
    pg.sql(&format!(
        "ALTER TABLE outboxevent RENAME TO former; {TABLE}; {KEY};
         INSERT INTO outboxevent (id, type) SELECT id, 'uncopied' FROM former"
    ))
    .await;
    pg.sql("ALTER PUBLICATION app SET TABLE outboxevent").await;
    pg.accept().await;

    pg.config.tables = vec![retained(Duration::ZERO)];
    let capture = pg.capture();
    pg.sql(&insert("b")).await;
    until("a deleted row", async || capture.health.deleted_rows() > 0).await;
    pg.expect("a b").await;
    until_rows_are(&pg, "uncopied").await;
}

#[tokio::test]
async fn migrate_roles_and_migrate_down_include_the_record_table() {
    let pg = keyed("", retained(HOUR)).await;
    let schema = SchemaName::default();
    pg.init().await;
    pg.sql(&migrate::roles_sql(&schema)).await;
    let owner = "SELECT tableowner FROM pg_tables WHERE tablename = 'capture_copied'";
    assert_eq!(pg.sql(owner).await, "outbox_migrator");
    assert_eq!(pg.sql("SELECT has_table_privilege('outbox_operator', 'outbox.capture_copied', 'SELECT')").await, "t");

    pg.admin().remove(&Operator::default()).await.unwrap();
    migrate::down(&mut pg.session("").await, &schema, 0).await.unwrap();
    assert_eq!(pg.sql(owner).await, "");
}

/// Logs every row that is committed to the source table, and every row that is deleted from it.
const LEDGER: &str = "CREATE TABLE written (id uuid); CREATE TABLE deleted (id uuid, state text);
    CREATE FUNCTION log_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
      IF TG_OP = 'INSERT' THEN INSERT INTO written VALUES (NEW.id);
      ELSE INSERT INTO deleted SELECT OLD.id, state FROM outbox.capture_position;
      END IF;
      RETURN NULL;
    END $$;
    CREATE TRIGGER log_row AFTER INSERT OR DELETE ON outboxevent FOR EACH ROW EXECUTE FUNCTION log_row()";

/// Concurrent writers, which count their commits. The count is `None` once they are told to stop.
struct Writers<'a> {
    pg: &'a Fixture,
    commits: watch::Sender<Option<u64>>,
}

impl Writers<'_> {
    fn is_running(&self) -> bool {
        self.commits.borrow().is_some()
    }

    /// Waits for `more` commits, or until the writers stop.
    async fn wait_for(&self, more: u64) {
        let mut commits = self.commits.subscribe();
        let target = commits.borrow().unwrap_or_default() + more;
        commits.wait_for(|commits| commits.is_none_or(|commits| commits >= target)).await.unwrap();
    }

    async fn write(&self) {
        let mut ticks = interval(Duration::from_millis(10));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.is_running() {
            ticks.tick().await;
            self.pg.sql(&insert("prompt")).await;
            self.commits.send_modify(|commits| *commits = commits.map(|commits| commits + 1));
        }
    }

    /// Keeps each transaction open while later rows are committed, copied and deleted.
    async fn write_late(&self, mut random: fastrand::Rng) {
        let mut session = self.pg.session("").await;
        while self.is_running() {
            session.execute("BEGIN; INSERT INTO outboxevent (type) VALUES ('late'), ('late')").await.unwrap();
            self.wait_for(random.u64(1..300)).await;
            session.execute(if random.u8(..5) == 0 { "ROLLBACK" } else { "COMMIT" }).await.unwrap();
        }
    }

    /// Runs two capture tasks, and in each round aborts and replaces one or both. Returns once rows have been deleted.
    async fn restart_captures(&self, random: &mut fastrand::Rng, rounds: u32) {
        let pg = self.pg;
        let before = count(pg, "deleted").await;
        let mut captures = [pg.capture(), pg.capture()];
        for _ in 0..rounds {
            self.wait_for(random.u64(1..300)).await;
            for _ in 0..2 {
                captures[random.usize(..2)] = pg.capture();
            }
        }
        until("deleted rows", async || count(pg, "deleted").await > before).await;
        drop(captures);
    }

    /// Drops the slot while rows are uncopied and records are due, and accepts the gap.
    async fn lose_slot(&self) {
        let pg = self.pg;
        // A task with a long retention leaves its records to the tasks that run during the gap.
        let mut config = pg.config.clone();
        config.tables = vec![retained(HOUR)];
        let recording = Running::start(&pg.database, &config);
        until("recorded rows", async || recording.health.events() > 0).await;
        drop(recording);
        pg.until_slot_is_free().await;
        let deleted = count(pg, "deleted").await;
        self.wait_for(20).await;
        pg.sql("SELECT pg_drop_replication_slot('app')").await;
        self.wait_for(20).await;

        let captures = [pg.capture(), pg.capture()];
        for capture in &captures {
            capture.halts_with("slot is missing").await;
        }
        pg.until("pg_replication_slots WHERE confirmed_flush_lsn IS NOT NULL AND NOT active").await;
        self.wait_for(300).await;
        assert!(count(pg, "outbox.capture_copied").await > 0, "no record was due during the gap");
        assert_eq!(count(pg, "deleted").await, deleted, "rows were deleted during the gap");
        pg.admin().force_accept(&Operator::default()).await.unwrap();
    }
}

/// Set `OUTBOX_SEED` to repeat the random choices of a run.
#[tokio::test]
async fn no_uncopied_row_is_deleted_despite_late_commits_restarts_and_a_lost_slot() {
    let pg = keyed(LEDGER, retained(Duration::ZERO)).await;
    let seed = std::env::var("OUTBOX_SEED").map_or_else(|_| fastrand::u64(..), |seed| seed.parse().unwrap());
    eprintln!("OUTBOX_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let rounds = workload(2, 2, 60);
    pg.init().await;

    let writers = Writers { pg: &pg, commits: watch::Sender::new(Some(0)) };
    let late = (writers.write_late(random.fork()), writers.write_late(random.fork()));
    let faults = Box::pin(async {
        writers.restart_captures(&mut random, rounds).await;
        writers.lose_slot().await;
        writers.restart_captures(&mut random, rounds).await;
        writers.commits.send_replace(None);
    });
    tokio::join!(faults, Box::pin(writers.write()), Box::pin(writers.write()), Box::pin(late.0), Box::pin(late.1));

    let _capture = pg.capture();
    pg.caught_up().await;
    until("no records", async || count(&pg, "outbox.capture_copied").await == 0).await;
    let (copied, remaining) = ("SELECT event_id FROM outbox.events", "SELECT id FROM outboxevent");
    let lost = format!("(TABLE written EXCEPT {copied})");
    assert_eq!(count(&pg, &format!("(SELECT id FROM deleted EXCEPT {copied}) AS uncopied")).await, 0);
    assert_eq!(count(&pg, "deleted WHERE state <> 'on'").await, 0);
    assert!(count(&pg, &format!("{lost} AS lost")).await > 0, "the gap lost no rows");
    assert_eq!(count(&pg, &format!("({lost} EXCEPT {remaining}) AS lost_and_deleted")).await, 0);
    assert_eq!(count(&pg, &format!("({remaining} EXCEPT {lost}) AS copied_and_kept")).await, 0);
}
