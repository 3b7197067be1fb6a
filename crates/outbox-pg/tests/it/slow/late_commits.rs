//! Tests of transactions that commit out of row ID order. Each test uses a dedicated server with no other activity.

use outbox_pg::{SchemaName, migrate};
use outbox_testkit::services::postgres::{Options, Postgres};
use sqlx::PgConnection;

use crate::database::run;
use crate::lane::{
    Reader, begin, connect, dedicated_server, ids, insert, migrated, read_until_writer_is_long_running, wait_until,
};

async fn start() -> (Postgres, PgConnection, Reader) {
    let server = dedicated_server(Options::default());
    let conn = migrated(&server).await;
    let reader = Reader::open(&server.url()).await;
    (server, conn, reader)
}

#[tokio::test]
async fn lower_id_committed_after_higher_id_is_read_as_late() {
    let (server, mut conn, mut reader) = start().await;
    let mut slow = begin(&server).await;
    let late = insert(&mut slow, "a").await;
    let passed = insert(&mut conn, "b").await;
    assert_eq!(reader.ids(100).await, [passed]);
    assert_eq!(reader.ids(100).await, [0; 0]);
    run(&mut slow, "COMMIT").await.unwrap();
    let batch = reader.read(100).await;
    assert_eq!((ids(&batch.events), batch.late), (vec![late], 1));
    reader.assert_no_unread_events().await;
}

#[tokio::test]
async fn reader_does_not_skip_an_event_whose_insert_is_paused_in_a_before_insert_trigger() {
    let (server, mut conn, mut reader) = start().await;
    let trigger = "CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS \
                   $$BEGIN IF NEW.aggregate_id = 'gated' THEN PERFORM pg_advisory_xact_lock(1); END IF; RETURN NEW; END$$; \
                   CREATE TRIGGER gate BEFORE INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION gate()";
    run(&mut conn, trigger).await.unwrap();
    let mut gate = connect(&server).await;
    run(&mut gate, "SELECT pg_advisory_lock(1)").await.unwrap();
    let mut slow = connect(&server).await;
    let slow = tokio::spawn(async move { insert(&mut slow, "gated").await });
    wait_until(&mut conn, "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted)").await;
    for _ in 0..3 {
        let passed = insert(&mut conn, "b").await;
        assert_eq!(reader.ids(100).await, [passed]);
    }
    run(&mut gate, "SELECT pg_advisory_unlock(1)").await.unwrap();
    let late = slow.await.unwrap();
    let successor = insert(&mut conn, "gated").await;
    let batch = reader.read(100).await;
    assert_eq!((ids(&batch.events), batch.late), (vec![late, successor], 1));
    reader.assert_no_unread_events().await;
}

#[tokio::test]
async fn events_are_not_skipped_when_transaction_and_row_id_order_differ() {
    let (server, mut conn, mut reader) = start().await;
    run(&mut conn, "CREATE TABLE orders (id int PRIMARY KEY)").await.unwrap();
    let (mut first, mut second) = (begin(&server).await, begin(&server).await);
    run(&mut second, "INSERT INTO orders VALUES (2)").await.unwrap();
    run(&mut first, "INSERT INTO orders VALUES (1)").await.unwrap();
    let late = insert(&mut first, "1").await;
    assert_eq!(reader.ids(100).await, [0; 0]);
    let passed = insert(&mut second, "2").await;
    run(&mut second, "COMMIT").await.unwrap();
    let events = reader.read(100).await.events;
    assert_eq!(ids(&events), [passed]);
    reader.settle(&events).await;
    for _ in 0..5 {
        assert_eq!(reader.ids(100).await, [0; 0]);
    }
    run(&mut first, "COMMIT").await.unwrap();
    assert_eq!(reader.ids(100).await, [late]);
    reader.assert_no_unread_events().await;
}

#[tokio::test]
async fn events_of_long_running_writer_are_read_once_in_order() {
    let (server, mut conn, mut reader) = start().await;
    for prepared in [false, true] {
        let mut slow = begin(&server).await;
        let mut late = vec![insert(&mut slow, "a").await];
        // Savepoints give the writer several transaction IDs, and one of its events is rolled back.
        run(&mut slow, "SAVEPOINT one").await.unwrap();
        late.push(insert(&mut slow, "a").await);
        run(&mut slow, "RELEASE one; SAVEPOINT two").await.unwrap();
        insert(&mut slow, "a").await;
        run(&mut slow, "ROLLBACK TO two").await.unwrap();
        if prepared {
            run(&mut slow, "PREPARE TRANSACTION 'slow'").await.unwrap();
        }
        read_until_writer_is_long_running(&mut reader, &mut conn).await;
        if prepared {
            let refused = migrate::down(&mut conn, &SchemaName::default(), 0).await.unwrap_err();
            assert!(format!("{refused:?}").contains("prepared transaction slow of user "), "{refused:?}");
            run(&mut slow, "COMMIT PREPARED 'slow'").await.unwrap();
        } else {
            late.push(insert(&mut slow, "a").await);
            run(&mut slow, "COMMIT").await.unwrap();
        }
        late.push(insert(&mut conn, "a").await);
        let below = late.len() - 1;
        if prepared {
            let batch = reader.read(100).await;
            assert_eq!((ids(&batch.events), batch.late), (late, below));
        } else {
            // Read one event per page, so the cursor must rewind for each.
            let mut pages = Vec::new();
            for _ in 0..late.len() {
                pages.extend(reader.ids(1).await);
            }
            assert_eq!(pages, late);
        }
        reader.assert_no_unread_events().await;
        assert!(format!("{:?}", reader.lane).contains("long_writers: 0"), "{:?}", reader.lane);
    }
}

#[tokio::test]
async fn rolled_back_long_running_writer_yields_no_events() {
    let (server, mut conn, mut reader) = start().await;
    let mut slow = begin(&server).await;
    insert(&mut slow, "a").await;
    read_until_writer_is_long_running(&mut reader, &mut conn).await;
    run(&mut slow, "ROLLBACK").await.unwrap();
    let next = insert(&mut conn, "a").await;
    let batch = reader.read(100).await;
    assert_eq!((ids(&batch.events), batch.late), (vec![next], 0));
    reader.assert_no_unread_events().await;
}

#[tokio::test]
async fn rows_from_copy_in_a_prepared_transaction_are_read_in_order_after_late_commit() {
    let (server, mut conn, mut reader) = start().await;
    let mut slow = begin(&server).await;
    let mut copy = slow
        .copy_in_raw("COPY outbox.events (aggregate_type, aggregate_id, event_type, payload) FROM STDIN")
        .await
        .unwrap();
    // Send more rows than `COPY` buffers, so that the server starts inserting them.
    copy.send("order\tcopied\tchanged\t{}\n".repeat(3000).as_bytes()).await.unwrap();
    wait_until(&mut conn, "SELECT last_value >= 1000 FROM outbox.events_id_seq").await;
    let passed = insert(&mut conn, "b").await;
    assert_eq!(reader.ids(100).await, [passed]);
    copy.finish().await.unwrap();
    let passed = insert(&mut conn, "b").await;
    assert_eq!(reader.ids(100).await, [passed]);
    run(&mut slow, "PREPARE TRANSACTION 'copy'").await.unwrap();
    let passed = insert(&mut conn, "b").await;
    assert_eq!(reader.ids(100).await, [passed]);
    assert_eq!(reader.ids(100).await, [0; 0]);
    run(&mut conn, "COMMIT PREPARED 'copy'").await.unwrap();
    let mut copied = Vec::new();
    loop {
        let batch = reader.read(700).await;
        copied.extend(ids(&batch.events));
        reader.settle(&batch.events).await;
        if batch.complete {
            break;
        }
    }
    assert!(copied.len() == 3000 && copied.is_sorted_by(|a, b| a < b), "{} events", copied.len());
    reader.assert_no_unread_events().await;
}

#[tokio::test]
async fn exclusive_table_lock_does_not_cause_skipped_events() {
    let (server, mut conn, mut reader) = start().await;
    let first = insert(&mut conn, "a").await;
    let mut slow = begin(&server).await;
    run(&mut slow, "LOCK TABLE outbox.events IN EXCLUSIVE MODE").await.unwrap();
    let second = insert(&mut slow, "a").await;
    let waiting = tokio::spawn(async move { insert(&mut conn, "a").await });
    let mut watch = connect(&server).await;
    wait_until(&mut watch, "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'relation' AND NOT granted)").await;
    assert_eq!(reader.ids(100).await, [first]);
    assert_eq!(reader.ids(100).await, [0; 0]);
    run(&mut slow, "COMMIT").await.unwrap();
    let third = waiting.await.unwrap();
    assert_eq!(reader.ids(100).await, [second, third]);
    reader.assert_no_unread_events().await;
}
