//! Tests of promoting scheduled events into the outbox: ordering, stalled relays, rejected events, and the cost of
//! events that are not yet due.

use std::time::{Duration, Instant, SystemTime};

use outbox_core::wire::Received;
use outbox_core::{EventId, NewEvent, Payload, Promotion, Store as _, StoreErrorKind};
use outbox_fixtures::committed;
use outbox_fixtures::tier::is_full;
use outbox_fixtures::wait::until;
use outbox_pg::inbox::{Arrival, Inbox};
use outbox_pg::operator::Selector;
use outbox_pg::{Cancellation, Outbox, PgConfig, PgStore, SchemaName, scheduled};
use outbox_testkit::proxy::FaultProxy;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use uuid::Uuid;

use crate::database::{Database, event, event_types, number, run};
use crate::lane::ROUTE;

const PROMOTE: &str = include_str!("../../src/store/sql/promote.sql");
const DUE: &str = include_str!("../../src/store/sql/promote_due.sql");

/// How long a promotion call keeps starting batches.
const TIME_BUDGET: Duration = Duration::from_secs(5);

/// Counts the events that were promoted after a later event of the same aggregate.
const OUT_OF_ORDER: &str = "SELECT count(*) FROM (SELECT created_at, lag(created_at) OVER (PARTITION BY aggregate_id ORDER BY id) \
                            AS before FROM outbox.events) AS e WHERE created_at < before";

fn store(database: &Database) -> PgStore {
    PgStore::new(&PgConfig::new(database.url()), "test").unwrap()
}

pub(crate) async fn promote(store: &PgStore) -> u64 {
    finish_promotion(store, Instant::now()).await.events
}

/// Promotes all due events. That takes a single call, unless the time budget has run out since `started`.
async fn finish_promotion(store: &PgStore, started: Instant) -> Promotion {
    let mut total = store.promote(ROUTE).await.unwrap();
    while total.more {
        assert!(started.elapsed() >= TIME_BUDGET, "the promotion stopped early: {total:?}");
        let next = store.promote(ROUTE).await.unwrap();
        total.events += next.events;
        total.more = next.more;
        total.refusal = next.refusal.or(total.refusal);
    }
    total
}

/// Schedules `count` events across ten aggregates, due one second apart starting at `from`, inserted in random order.
async fn schedule(conn: &mut PgConnection, count: u32, from: &str) {
    let sql = format!(
        "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at) \
         SELECT 'order', i % 10, 'expired', '1', {from} + i * interval '1 second' FROM generate_series(1, {count}) AS i \
          ORDER BY random()"
    );
    run(conn, &sql).await.unwrap();
}

/// Schedules an event that is due now for each name. Its aggregate is the name's first letter.
async fn schedule_named(conn: &mut PgConnection, names: &[&str]) -> Vec<EventId> {
    let mut ids = Vec::new();
    for name in names {
        let event = NewEvent::new("order", &name[..1], *name, Payload::raw_json(r#"{"card": "secret"}"#));
        ids.push(committed!(&mut *conn, |tx| Outbox::default().enqueue_in(tx, Duration::ZERO, &event)).await.unwrap());
    }
    ids
}

/// Renders one of the relay's multi-statement queries without its final `COMMIT`.
fn without_commit(message: &str) -> String {
    let message = message.replace("{schema}", "outbox").replace("{from}", "timestamptz '-infinity'");
    let message = message.replace("{most}", "1000").replace("{after}", "0").replace("{lock_ms}", "0");
    let message = message.replace("{floor}", "0").replace("{xids}", "").replace("{xid_floors}", "");
    let message = message.replace("{server}", "NULL");
    message.trim_end().strip_suffix(";\nCOMMIT").unwrap().to_owned()
}

/// Simulates a slow promotion by running the relay's statements without their `COMMIT`.
#[tokio::test]
async fn slow_promotion_does_not_block_other_relays_or_break_order() {
    let database = Database::migrated("scheduled_slow");
    let (mut conn, mut slow) = (database.connect().await, database.connect().await);
    schedule(&mut conn, 2500, "now() - interval '1 day'").await;
    let store = store(&database);
    for end in ["ROLLBACK", "COMMIT"] {
        run(&mut slow, &without_commit(PROMOTE)).await.unwrap();
        assert_eq!(promote(&store).await, 0, "the slow promotion holds the lock");
        run(&mut slow, end).await.unwrap();
    }
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.events").await, 1000);
    assert_eq!((promote(&store).await, promote(&store).await), (1500, 0));
    assert_eq!(number(&mut conn, OUT_OF_ORDER).await, 0);
    assert_eq!(number(&mut conn, "SELECT count(DISTINCT event_id) FROM outbox.events").await, 2500);
}

#[tokio::test]
async fn uncommitted_cancellation_delays_only_the_later_events_of_its_aggregate() {
    let database = Database::migrated("scheduled_cancel");
    let (mut conn, mut producer) = (database.connect().await, database.connect().await);
    let (outbox, store) = (Outbox::default(), store(&database));
    let ids = schedule_named(&mut conn, &["a1", "a2", "b1", "a3"]).await;
    let mut cancelling = producer.begin().await.unwrap();
    assert_eq!(outbox.cancel(&mut cancelling, ids[1]).await.unwrap(), Cancellation::Cancelled);
    assert_eq!((promote(&store).await, promote(&store).await), (2, 0));
    cancelling.rollback().await.unwrap();
    assert_eq!(promote(&store).await, 2);
    assert_eq!(event_types(&mut conn).await, ["a1", "b1", "a2", "a3"]);
    assert_eq!(committed!(&mut conn, |tx| outbox.cancel(tx, ids[0])).await.unwrap(), Cancellation::NotScheduled);

    let fourth = committed!(&mut conn, |tx| outbox.enqueue_in(tx, Duration::ZERO, &event("fourth"))).await.unwrap();
    assert_eq!(committed!(&mut conn, |tx| outbox.cancel(tx, fourth)).await.unwrap(), Cancellation::Cancelled);
    assert_eq!(committed!(&mut conn, |tx| outbox.cancel(tx, fourth)).await.unwrap(), Cancellation::NotScheduled);
    assert_eq!(promote(&store).await, 0);
}

/// Passes the outbox's events through a consumer's inbox as reminders of one type, and returns the names of those that
/// are not duplicates.
async fn handled_types(conn: &mut PgConnection) -> Vec<String> {
    let inbox = Inbox::default();
    inbox.create(conn).await.unwrap();
    let sql = "SELECT event_id, event_type FROM outbox.events ORDER BY id";
    let events: Vec<(Uuid, String)> = sqlx::query_as(sql).fetch_all(&mut *conn).await.unwrap();

    let mut tx = conn.begin().await.unwrap();
    let mut handled = Vec::new();
    for (id, name) in events {
        let reminder = Received::new(EventId::from_uuid(id), event("reminder"));
        if inbox.accept(&mut tx, "reminders", &reminder).await.unwrap() == Arrival::First {
            handled.push(name);
        }
    }
    tx.commit().await.unwrap();
    handled
}

/// The manual's way to move a timer, when the relay has just released the old event.
#[tokio::test]
async fn timer_moved_after_its_release_is_handled_only_under_a_new_id() {
    let database = Database::migrated("scheduled_moved");
    let mut conn = database.connect().await;
    let outbox = Outbox::default();
    let store = store(&database);
    let old = committed!(&mut conn, |tx| outbox.enqueue_in(tx, Duration::ZERO, &event("old"))).await.unwrap();
    assert_eq!(promote(&store).await, 1);

    let mut tx = conn.begin().await.unwrap();
    assert_eq!(outbox.cancel(&mut tx, old).await.unwrap(), Cancellation::NotScheduled);
    outbox.enqueue_in(&mut tx, Duration::ZERO, &event("same ID").with_event_id(old)).await.unwrap();
    outbox.enqueue_in(&mut tx, Duration::ZERO, &event("new ID")).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(promote(&store).await, 2);

    assert_eq!(handled_types(&mut conn).await, ["old", "new ID"]);
}

#[tokio::test]
async fn event_scheduled_at_maximum_timestamp_is_listed() {
    let database = Database::migrated("scheduled_last");
    let mut conn = database.connect().await;
    let last = "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at) \
                VALUES ('order', '1', 'never', '1', '294276-12-31T23:59:59Z')";
    run(&mut conn, last).await.unwrap();
    let listed = scheduled::list(&mut conn, &SchemaName::default(), &Selector::default(), 0, 9).await.unwrap();
    assert!(listed[0].due_at > SystemTime::now(), "{listed:?}");
}

/// Validation fails before any SQL is sent, so the transaction remains usable.
#[tokio::test]
async fn out_of_range_due_time_does_not_abort_transaction() {
    let database = Database::migrated("scheduled_far");
    let mut conn = database.connect().await;
    let (outbox, day) = (Outbox::default(), Duration::from_secs(86_400));
    let mut transaction = conn.begin().await.unwrap();
    for far in [Duration::MAX, 2_000_000 * day] {
        let error = outbox.enqueue_in(&mut transaction, far, &event("never")).await.unwrap_err();
        assert!(error.to_string().contains("3,000 years"), "{error}");
    }
    outbox.enqueue_in(&mut transaction, 1_000_000 * day, &event("late")).await.unwrap();
    outbox.enqueue_at(&mut transaction, std::time::UNIX_EPOCH - day, &event("at once")).await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(promote(&store(&database)).await, 1);
    assert_eq!(event_types(&mut conn).await, ["at once"]);
    let young = "SELECT count(*) FROM outbox.events WHERE created_at > now() - interval '1 minute'";
    assert_eq!(number(&mut conn, young).await, 1, "a due time in the past is clamped to now");
}

/// Each call uses another store, as after a restart or on another relay.
#[tokio::test]
async fn rejected_scheduled_event_holds_only_its_aggregate_until_it_is_repaired() {
    let database = Database::migrated("scheduled_refused");
    let mut conn = database.connect().await;
    let own_rule = "ALTER TABLE outbox.events ADD CONSTRAINT own_rule CHECK (event_type NOT LIKE '%!')";
    run(&mut conn, own_rule).await.unwrap();
    let ids = schedule_named(&mut conn, &["a1", "a2!", "b1!", "a3", "c1!", "d1", "b2", "c2", "a4", "d2"]).await;

    for _ in 0..2 {
        let refused = finish_promotion(&store(&database), Instant::now()).await.refusal.unwrap().to_string();
        assert!(refused.contains("own_rule") && refused.contains(&ids[1].to_string()), "{refused}");
        assert!(!refused.contains("secret"), "{refused}");
        assert_eq!(event_types(&mut conn).await, ["a1", "d1", "d2"]);
    }

    // The correction locks the row, so batches pass over it.
    let mut operator = database.connect().await;
    run(&mut operator, "BEGIN; UPDATE outbox.scheduled SET event_type = 'a2' WHERE event_type = 'a2!'").await.unwrap();
    schedule_named(&mut conn, &["d3"]).await;
    let refused = finish_promotion(&store(&database), Instant::now()).await.refusal.unwrap().to_string();
    assert!(refused.contains(&ids[2].to_string()), "{refused}");
    assert_eq!(event_types(&mut conn).await[3..], ["d3"]);
    run(&mut operator, "COMMIT").await.unwrap();
    promote(&store(&database)).await;
    assert_eq!(event_types(&mut conn).await[4..], ["a2", "a3", "a4"]);

    assert_eq!(
        committed!(&mut conn, |tx| Outbox::default().cancel(tx, ids[2])).await.unwrap(),
        Cancellation::Cancelled
    );
    promote(&store(&database)).await;
    assert_eq!(event_types(&mut conn).await[7..], ["b2"]);

    run(&mut conn, "ALTER TABLE outbox.events DROP CONSTRAINT own_rule").await.unwrap();
    assert!(finish_promotion(&store(&database), Instant::now()).await.refusal.is_none());
    assert_eq!(event_types(&mut conn).await[8..], ["c1!", "c2"]);
}

#[tokio::test]
async fn refusal_does_not_quote_the_value_of_a_failed_cast() {
    let database = Database::migrated("scheduled_cast");
    let mut conn = database.connect().await;
    run(&mut conn, "ALTER TABLE outbox.events ADD CHECK ((payload ->> 'card')::int > 0)").await.unwrap();
    schedule_named(&mut conn, &["a1"]).await;

    let refused = finish_promotion(&store(&database), Instant::now()).await.refusal.unwrap().to_string();
    assert!(refused.contains("22P02") && !refused.contains("secret"), "{refused}");
}

/// The second batch must not start after the locked event, where it would not see it.
#[tokio::test]
async fn locked_event_holds_its_aggregate_in_later_batches() {
    let database = Database::migrated("scheduled_locked_row");
    let (mut conn, mut holder) = (database.connect().await, database.connect().await);
    schedule(&mut conn, 2_500, "now() - interval '1 day'").await;
    run(&mut holder, "BEGIN; SELECT FROM outbox.scheduled ORDER BY due_at LIMIT 1 FOR UPDATE").await.unwrap();
    let store = store(&database);

    assert_eq!(promote(&store).await, 2_250);
    run(&mut holder, "COMMIT").await.unwrap();
    assert_eq!(promote(&store).await, 250);
    assert_eq!(number(&mut conn, OUT_OF_ORDER).await, 0);
}

/// Only a rejection is a reason to skip an event. If a timeout were one too, the next event would overtake it.
#[tokio::test]
async fn timeout_behind_a_rejected_event_does_not_reorder_promoted_events() {
    let database = Database::migrated("scheduled_timeout");
    let mut conn = database.connect().await;
    let own = "CREATE FUNCTION own_check() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 IF NEW.event_type = 'bad' THEN DELETE FROM not_there; END IF;
                 IF NEW.event_type = 'slow' THEN RAISE query_canceled; END IF;
                 RETURN NEW; END $$;
               CREATE TRIGGER own_check BEFORE INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION own_check()";
    run(&mut conn, own).await.unwrap();
    schedule_named(&mut conn, &["bad", "first", "slow", "second"]).await;
    let store = store(&database);

    let error = loop {
        match store.promote(ROUTE).await {
            Ok(promotion) => assert!(promotion.more, "{promotion:?}"),
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), StoreErrorKind::Unavailable);
    assert_eq!(event_types(&mut conn).await, ["first"]);
}

#[tokio::test]
async fn promotion_continues_with_smaller_batches_after_a_timeout() {
    let database = Database::migrated("scheduled_shrinking");
    let mut conn = database.connect().await;
    let own = "CREATE FUNCTION own_check() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 IF (SELECT count(*) FROM inserted) > 100 THEN RAISE query_canceled; END IF;
                 RETURN NULL; END $$;
               CREATE TRIGGER own_check AFTER INSERT ON outbox.events REFERENCING NEW TABLE AS inserted
                 FOR EACH STATEMENT EXECUTE FUNCTION own_check()";
    run(&mut conn, own).await.unwrap();
    schedule(&mut conn, 150, "now() - interval '1 hour'").await;
    let store = store(&database);

    assert_eq!(store.promote(ROUTE).await.unwrap_err().kind(), StoreErrorKind::Unavailable);
    assert_eq!(promote(&store).await, 150);
    assert_eq!(number(&mut conn, OUT_OF_ORDER).await, 0);
}

/// A user-defined trigger can raise any SQLSTATE and can be slow. After a timeout, promotion continues with smaller
/// batches.
#[tokio::test]
#[ignore = "runs with --full"]
async fn promotion_progresses_despite_slow_or_failing_trigger() {
    let database = Database::migrated("scheduled_trigger");
    let mut conn = database.connect().await;
    // With this trigger, a batch of 1,000 events exceeds the statement timeout.
    let own = "CREATE FUNCTION own_check() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 IF NEW.event_type = 'bad' THEN RAISE EXCEPTION 'not this one' USING ERRCODE = '45000'; END IF;
                 IF NEW.event_type = 'worse' THEN DELETE FROM not_there; END IF;
                 PERFORM pg_sleep(0.016); RETURN NEW; END $$;
               CREATE TRIGGER own_check BEFORE INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION own_check()";
    run(&mut conn, own).await.unwrap();
    schedule_named(&mut conn, &["bad", "good", "worse", "fine"]).await;
    let store = store(&database);
    let promotion = finish_promotion(&store, Instant::now()).await;
    assert_eq!(promotion.events, 2);
    assert!(promotion.refusal.unwrap().to_string().contains("not this one"));

    run(&mut conn, "DELETE FROM outbox.scheduled").await.unwrap();
    schedule(&mut conn, 1_200, "now() - interval '1 hour'").await;
    assert_eq!(store.promote(ROUTE).await.unwrap_err().kind(), StoreErrorKind::Unavailable);
    let promotion = store.promote(ROUTE).await.unwrap();
    assert!(promotion.events >= 100 && promotion.more, "{promotion:?}");
}

/// A table lock makes promotion time out, as a slow trigger does. The waiting events must not be skipped, or later
/// events of their aggregates would overtake them.
#[tokio::test]
#[ignore = "runs with --full"]
async fn table_lock_does_not_reorder_promoted_events() {
    let database = Database::migrated("scheduled_locked_outbox");
    let mut conn = database.connect().await;
    schedule(&mut conn, 20, "now() - interval '1 hour'").await;
    let store = store(&database);
    let mut holder = database.connect().await;
    run(&mut holder, "BEGIN; LOCK TABLE outbox.events IN SHARE MODE").await.unwrap();
    for _ in 0..2 {
        assert_eq!(store.promote(ROUTE).await.unwrap_err().kind(), StoreErrorKind::Unavailable);
    }
    run(&mut holder, "COMMIT").await.unwrap();
    while store.promote(ROUTE).await.unwrap().more {}
    assert_eq!(
        (number(&mut conn, "SELECT count(*) FROM outbox.events").await, number(&mut conn, OUT_OF_ORDER).await),
        (20, 0)
    );
}

/// A rejected event must not make the store promote the remaining events one at a time.
#[tokio::test]
async fn scheduled_events_after_a_rejected_one_are_still_promoted_in_large_batches() {
    let database = Database::migrated("scheduled_midnight");
    let mut conn = database.connect().await;
    run(&mut conn, "ALTER TABLE outbox.events ADD CONSTRAINT own_rule CHECK (event_type <> 'bad')").await.unwrap();
    let at_midnight = "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at) \
                       SELECT 'scan', i, CASE WHEN i IN (1, 3000) THEN 'bad' ELSE 'good' END, '{}', date_trunc('day', now()) \
                         FROM generate_series(1, 8000) AS i";
    run(&mut conn, at_midnight).await.unwrap();
    let promotion = finish_promotion(&store(&database), Instant::now()).await;
    assert_eq!((promotion.events, promotion.refusal.is_some()), (7998, true));
    let moves = number(&mut conn, "SELECT count(DISTINCT xmin::text) FROM outbox.events").await;
    assert!(moves < 50, "{moves} transactions");
    let order = "SELECT count(*) FROM (SELECT aggregate_id::int - lag(aggregate_id::int) OVER (ORDER BY id) AS step \
                   FROM outbox.events) AS e WHERE step < 0";
    assert_eq!(number(&mut conn, order).await, 0);
}

/// One call tries at most 100 rejected events, and the next call resumes after them.
#[tokio::test]
async fn scheduled_event_behind_many_rejected_ones_is_promoted() {
    let database = Database::migrated("scheduled_refusals");
    let mut conn = database.connect().await;
    run(&mut conn, "ALTER TABLE outbox.events ADD CONSTRAINT own_rule CHECK (event_type <> 'bad')").await.unwrap();
    let bad = "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at) \
               SELECT 'scan', i, 'bad', '{}', now() - interval '1 minute' FROM generate_series(1, 250) AS i";
    run(&mut conn, bad).await.unwrap();
    committed!(&mut conn, |tx| Outbox::default().enqueue_in(tx, Duration::ZERO, &event("good"))).await.unwrap();
    let store = store(&database);

    let started = Instant::now();
    for _ in 0..2 {
        let early = store.promote(ROUTE).await.unwrap();
        assert_eq!((early.events, early.more, early.refusal.is_some()), (0, true, true));
    }
    let last = finish_promotion(&store, started).await;
    assert_eq!((last.events, last.refusal.is_some()), (1, true));
    assert_eq!(event_types(&mut conn).await, ["good"]);

    // A later event needs only one call, which resumes after the rejected events and still holds their aggregates.
    let follower = NewEvent::new("scan", "240", "follower", Payload::raw_json("{}"));
    committed!(&mut conn, |tx| Outbox::default().enqueue_in(tx, Duration::ZERO, &follower)).await.unwrap();
    committed!(&mut conn, |tx| Outbox::default().enqueue_in(tx, Duration::ZERO, &event("later"))).await.unwrap();
    let later = finish_promotion(&store, Instant::now()).await;
    assert_eq!((later.events, later.refusal.is_some()), (1, true));
    assert_eq!(event_types(&mut conn).await, ["good", "later"]);

    // The rejected events are tried again once a minute, which also takes several calls.
    run(
        &mut conn,
        "UPDATE outbox.scheduled SET event_type = 'repaired' WHERE aggregate_id = '240' AND event_type = 'bad'",
    )
    .await
    .unwrap();
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    until("the repaired event's promotion", async || {
        store.promote(ROUTE).await.unwrap();
        number(&mut conn, "SELECT count(*) FROM outbox.events").await >= 4
    })
    .await;
    assert_eq!(event_types(&mut conn).await, ["good", "later", "repaired", "follower"]);
}

/// If a failed promotion just dropped its connection, the next one could start on a new connection before the server
/// had released the advisory lock.
#[tokio::test]
async fn failed_promotion_is_rolled_back_without_opening_a_new_connection() {
    let database = Database::migrated("scheduled_rollback");
    let mut conn = database.connect().await;
    run(&mut conn, "ALTER TABLE outbox.events ADD CONSTRAINT own_rule CHECK (event_type <> 'bad')").await.unwrap();
    schedule_named(&mut conn, &["bad", "bad", "good"]).await;
    let proxy = FaultProxy::start(database.authority()).await.unwrap();
    let store = PgStore::new(&PgConfig::new(proxy.url_for(database.url())), "test").unwrap();
    assert_eq!(promote(&store).await, 1);
    assert_eq!(proxy.accepted(), 1);
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn promotion_batches_are_limited_by_bytes() {
        let database = Database::migrated("scheduled_large");
        let mut conn = database.connect().await;
        // Disable compression, because the limit applies to the stored size.
        run(&mut conn, "ALTER TABLE outbox.scheduled ALTER payload_bytes SET STORAGE EXTERNAL").await.unwrap();
        let large = "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload_bytes, due_at) \
                     SELECT 'scan', i, 'made', decode(repeat('00', 9000000), 'hex'), now() FROM generate_series(1, 3) AS i";
        run(&mut conn, large).await.unwrap();
        assert_eq!(promote(&store(&database)).await, 3);
        assert_eq!(number(&mut conn, "SELECT count(DISTINCT xmin::text) FROM outbox.events").await, 2, "transactions");
    }

    /// The check for due events must use the index regardless of the table statistics.
    #[tokio::test]
    async fn query_for_due_events_does_not_scan_future_events() {
        let database = Database::migrated("scheduled_plan");
        let mut conn = database.connect().await;
        run(&mut conn, "ALTER TABLE outbox.scheduled SET (autovacuum_enabled = off)").await.unwrap();
        run(&mut conn, "ANALYZE outbox.scheduled").await.unwrap();
        let later = if is_full() { 1_000_000 } else { 20_000 };
        schedule(&mut conn, later, "now() + interval '1 day'").await;
        assert_cheap(&mut conn, "after statistics of an empty table").await;
        run(&mut conn, "TRUNCATE outbox.scheduled").await.unwrap();
        schedule(&mut conn, 20_000, "now() - interval '9 days'").await;
        run(&mut conn, "ANALYZE outbox.scheduled; TRUNCATE outbox.scheduled").await.unwrap();
        schedule(&mut conn, later, "now() + interval '1 day'").await;
        assert_cheap(&mut conn, "after statistics of a table in which all was due").await;
    }

    async fn assert_cheap(conn: &mut PgConnection, state: &str) {
        let query = DUE.replace("{schema}", "outbox").replace("$1", "'-infinity'");
        run(conn, &crate::slow::plans::begin_generic()).await.unwrap();
        let explain = AssertSqlSafe(format!("EXPLAIN (ANALYZE, BUFFERS, TIMING OFF, SUMMARY OFF) {query}"));
        let plan: Vec<String> = sqlx::query_scalar(explain).persistent(false).fetch_all(&mut *conn).await.unwrap();
        run(conn, "ROLLBACK").await.unwrap();
        let plan = plan.join("\n");
        assert!(plan.contains("scheduled_due_at"), "{state}\n{plan}");
        // The first `Buffers` line is the total for the whole plan.
        let buffers = plan.lines().find_map(|line| line.trim().strip_prefix("Buffers: shared ")).unwrap();
        let pages: u32 =
            buffers.split(' ').filter_map(|part| part.split_once('=')).map(|(_, n)| n.parse::<u32>().unwrap()).sum();
        assert!(pages < 10, "{state}: {pages} pages\n{plan}");
    }
}

#[tokio::test]
async fn future_events_in_another_partition_wait() {
    let database = Database::migrated("scheduled_partitions");
    let mut conn = database.connect().await;
    let partition = "SET search_path = outbox;
        ALTER TABLE scheduled RENAME TO former;
        CREATE TABLE scheduled (LIKE former INCLUDING DEFAULTS INCLUDING IDENTITY) PARTITION BY RANGE (due_at);
        CREATE TABLE past PARTITION OF scheduled FOR VALUES FROM (MINVALUE) TO ('2100-01-01');
        CREATE TABLE future PARTITION OF scheduled DEFAULT;
        CREATE INDEX ON scheduled (id);
        CREATE INDEX ON scheduled (due_at, id);
        INSERT INTO scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
        VALUES ('order', '1', 'due', '1', now()), ('order', '1', 'later', '1', '2200-01-01')";
    run(&mut conn, partition).await.unwrap();

    assert_eq!(promote(&store(&database)).await, 1);
    assert_eq!(event_types(&mut conn).await, ["due"]);
}

#[tokio::test]
async fn purge_of_a_partitioned_inbox_keeps_recent_entries() {
    let database = Database::migrated("inbox_partitions");
    let mut conn = database.connect().await;
    let partitioned = "CREATE SCHEMA inbox; SET search_path = inbox;
        CREATE TABLE processed_events (consumer text, event_id uuid, processed_at timestamptz) PARTITION BY LIST (consumer);
        CREATE TABLE billing PARTITION OF processed_events FOR VALUES IN ('billing');
        CREATE TABLE shipping PARTITION OF processed_events DEFAULT;
        INSERT INTO processed_events
        VALUES ('billing', gen_random_uuid(), now() - interval '1 year'), ('shipping', gen_random_uuid(), now())";
    run(&mut conn, partitioned).await.unwrap();

    assert_eq!(Inbox::default().purge(&mut conn, Duration::from_secs(30 * 86_400)).await.unwrap(), 1);
    assert_eq!(number(&mut conn, "SELECT count(*) FROM inbox.shipping").await, 1);
}
