//! Tests of starting capture with a backfill or a handover from another slot, and of removing it.

use outbox_pg::operator::Operator;
use outbox_pg::wal::{CaptureAdmin, CaptureState, InitProgress, Start};
use outbox_pg::{SchemaName, migrate};
use tokio::sync::Notify;

use crate::wal::fixture::{Fixture, NEVER, Running, TABLE, insert, logical};

/// Runs `init` and cancels it at the step that `at` selects.
async fn interrupt(pg: &Fixture, start: &Start, at: fn(&InitProgress) -> bool) {
    let (admin, operator, reached) = (pg.admin(), Operator::default(), Notify::new());
    tokio::select! {
        biased;
        () = reached.notified() => {}
        result = admin.init(start, &operator, |step| if at(&step) { reached.notify_one() }) => panic!("{result:?}"),
    }
    assert_eq!((admin.status().await.unwrap().state, pg.event_types().await), (CaptureState::Off, String::new()));
}

#[tokio::test]
async fn interrupted_backfill_under_writes_copies_each_row_once() {
    let ddl = format!("{TABLE}; INSERT INTO outboxevent (type) SELECT generate_series(6, 1, -1)");
    let mut pg = Fixture::with(logical(), &ddl).await;
    pg.config.batch_size = 2;
    pg.publish().await;
    pg.sql("ALTER TABLE outbox.events ADD CHECK (event_type <> '4' OR payload IS NULL)").await;
    let (admin, operator) = (pg.admin(), Operator::default());
    let wrong = Start::Backfill { order_by: "a\"b".to_owned(), since: Some("it's".to_owned()) };
    assert!(admin.init(&wrong, &operator, drop).await.unwrap_err().to_string().contains("does not exist"));
    pg.until("pg_replication_slots HAVING count(*) = 0").await;

    let start = Start::Backfill { order_by: "type".to_owned(), since: Some("2".to_owned()) };
    let _capture = pg.capture();
    interrupt(&pg, &start, |step| *step == InitProgress::CreatingSlot).await;
    interrupt(&pg, &start, |step| *step == InitProgress::Copied(2)).await;
    let write = |step| match step {
        InitProgress::CreatingSlot => drop(pg.server.psql(&insert("7")).unwrap()),
        InitProgress::Copied(rows) => drop(pg.server.psql(&insert(&format!("at{rows}"))).unwrap()),
        _ => {}
    };
    assert_eq!(admin.init(&start, &operator, write).await, Ok(Some(6)));
    assert_eq!(admin.init(&start, &operator, drop).await, Ok(None));
    pg.expect("2 3 4 5 6 7 at2 at4 at6").await;
    assert_eq!(pg.sql("SELECT event_type FROM outbox.events WHERE headers IS NOT NULL").await, "4");
}

#[tokio::test]
async fn interrupted_slot_handover_resumes_where_the_previous_consumer_stopped() {
    let pg = Fixture::with(logical(), TABLE).await;
    pg.publish().await;
    let (start, operator) = (Start::AfterSlot("previous".to_owned()), Operator::default());
    assert!(
        pg.admin().init(&start, &operator, drop).await.unwrap_err().to_string().contains("not a valid logical slot")
    );

    // A second capture, which writes to another outbox schema, plays the consumer whose slot is taken over.
    let database = pg.database.clone().with_schema(SchemaName::new("previous").unwrap());
    migrate::up(&mut pg.session("").await, &database.schema).await.unwrap();
    let mut config = pg.config.clone();
    config.slot = "previous".to_owned();
    let admin = CaptureAdmin::new(&database, &config).unwrap();
    pg.sql(&admin.setup_sql().unwrap()).await;
    admin.init(&Start::SkipExisting, &operator, drop).await.unwrap();

    pg.sql(&insert("a")).await;
    interrupt(&pg, &start, |step| matches!(step, InitProgress::AwaitingPosition(_))).await;
    let previous = Running::start(&database, &config);
    interrupt(&pg, &start, |step| *step == InitProgress::AwaitingStop).await;
    pg.sql(&insert("b")).await;
    let end = pg.sql("SELECT pg_current_wal_flush_lsn()").await;
    pg.until(&format!("pg_replication_slots WHERE confirmed_flush_lsn >= '{end}'")).await;
    drop(previous);
    pg.sql(&insert("c")).await;

    assert_eq!(pg.admin().init(&start, &operator, drop).await, Ok(Some(0)));
    let _capture = pg.capture();
    pg.expect("c").await;
    assert_eq!(pg.sql("SELECT event_type FROM previous.events ORDER BY id").await, "a\nb");
}

#[tokio::test]
async fn removing_capture_stops_it_and_init_works_after_the_position_table_is_truncated() {
    let mut pg = Fixture::initialized().await;
    let (admin, operator, capture) = (pg.admin(), Operator::default(), pg.capture());
    pg.sql(&format!("SET LOCAL synchronous_commit = off; {}", insert("a"))).await;
    pg.caught_up().await;
    assert_eq!(pg.event_types().await, "a");
    assert_eq!((admin.remove(&operator).await, admin.remove(&operator).await), (Ok(true), Ok(false)));
    capture.halts_with("not initialized").await;
    drop(capture);
    assert_eq!(pg.sql("SELECT count(*) FROM pg_replication_slots").await, "0");

    pg.sql("TRUNCATE outbox.capture_position").await;
    assert_eq!(admin.init(&Start::SkipExisting, &operator, drop).await, Ok(Some(0)));
    pg.config.idle_checkpoint = NEVER;
    let _capture = pg.capture();
    pg.sql(&insert("b")).await;
    pg.expect("a b").await;
    assert_eq!(pg.sql("SELECT action FROM outbox.audit ORDER BY id").await, "wal init\nwal drop\nwal init");
}

#[tokio::test]
async fn row_that_commits_while_the_slot_is_created_is_not_skipped_silently() {
    let ddl = format!("{TABLE} PARTITION BY LIST (type); CREATE TABLE rest PARTITION OF outboxevent DEFAULT");
    let pg = Fixture::with(logical(), &ddl).await;
    pg.publish().await;

    let mut writer = pg.session(&format!("BEGIN; {}", insert("early"))).await;
    let commit = async {
        pg.until("pg_locks WHERE locktype = 'transactionid' AND NOT granted").await;
        sqlx::raw_sql("COMMIT").execute(&mut writer).await.unwrap();
    };
    let (admin, operator) = (pg.admin(), Operator::default());
    let (result, ()) = tokio::join!(admin.init(&Start::Now, &operator, drop), commit);
    assert!(result.unwrap_err().to_string().contains("public.outboxevent has rows"));
    assert_eq!(pg.sql("SELECT count(*) FROM pg_replication_slots").await, "0");

    pg.sql("DELETE FROM outboxevent").await;
    assert_eq!(admin.init(&Start::Now, &operator, drop).await, Ok(Some(0)));
}
