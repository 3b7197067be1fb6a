//! Tests of reads at low event rates, which use prepared statements whose plans the server session caches.

use outbox_core::StoreErrorKind;
use outbox_testkit::services::postgres::Options;

use crate::database::run;
use crate::lane::{
    Reader, begin, dedicated_server, forward, ids, insert, insert_with, migrated, read_until_writer_is_long_running,
};

const MANY: &str = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                    SELECT 'order', n, 'changed', '1' FROM generate_series(1, 250) AS n";

#[tokio::test]
async fn prepared_reads_handle_bursts_and_large_events() {
    let server = dedicated_server(Options::default());
    let mut conn = migrated(&server).await;
    let mut reader = Reader::open(&server.url()).await;
    assert!(reader.read(1000).await.complete);
    let first = insert(&mut conn, "a").await;
    assert_eq!(reader.ids(1000).await, [first]);

    run(&mut conn, MANY).await.unwrap();
    let burst = reader.read(1000).await;
    assert_eq!((burst.events.len(), burst.complete), (250, true), "a burst is returned in one page");
    reader.settle(&burst.events).await;
    run(&mut conn, MANY).await.unwrap();
    let part = reader.read(60).await;
    assert_eq!((part.events.len(), part.complete), (60, false));
    assert_eq!(reader.ids(1000).await.len(), 190);

    let large = insert_with(&mut conn, "b", "to_json(repeat('x', 50000))", "NULL").await;
    let read = reader.read(1000).await;
    assert_eq!(ids(&read.events), [large]);
    assert!(read.events[0].envelope.bytes() > 50_000, "an event too large for a prepared read is returned in full");
    let after = insert(&mut conn, "a").await;
    assert_eq!(reader.ids(1000).await, [after]);
    reader.assert_no_unread_events().await;
}

/// Prepared reads return values in text format, which depends on session settings such as `DateStyle`.
#[tokio::test]
async fn prepared_and_unprepared_reads_return_identical_rows() {
    let server = dedicated_server(Options::default());
    let mut conn = migrated(&server).await;
    let settings = "ALTER DATABASE postgres SET bytea_output = escape;
                    ALTER DATABASE postgres SET \"DateStyle\" = 'SQL, DMY';
                    ALTER DATABASE postgres SET \"TimeZone\" = 'Asia/Kolkata';
                    ALTER DATABASE postgres SET extra_float_digits = -15";
    run(&mut conn, settings).await.unwrap();
    let rows = [
        "'{\"é\": 1e400}', NULL, NULL, '{\"a\": \"שלום\\n\"}', '2026-03-29 01:30:00.000001+00'",
        "NULL, '\\x00ff5c78', 'a/b', NULL, '1969-12-31 23:59:59.999999+00'",
        "NULL, '', NULL, 'null', '294276-12-31 23:59:59.999999+00'",
        "'null', NULL, NULL, '[]', '4713-01-01 00:00:00+00 BC'",
    ];
    let insert = |row: &str| {
        format!(
            "WITH event AS (INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, payload_bytes,
                                                       content_type, headers, created_at)
                            VALUES ('order', E'\\\\x41\\t', 'x y', {row}) RETURNING *)
             INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts, next_attempt_at)
             SELECT id, event_id, bucket, aggregate_type, aggregate_id, 3, now() + interval '14959 s' FROM event"
        )
    };
    for row in rows {
        run(&mut conn, &insert(row)).await.unwrap();
    }
    let mut reader = Reader::open(&server.url()).await;
    let first = reader.read(100).await.events;
    assert_eq!(first.len(), rows.len());
    for (row, mut expected) in rows.into_iter().zip(first) {
        run(&mut conn, &insert(row)).await.unwrap();
        let [event] = &reader.read(100).await.events[..] else { panic!("expected exactly one event: {row}") };
        (expected.envelope.id, expected.envelope.event_id) = (event.envelope.id, event.envelope.event_id);
        assert_eq!(event.envelope, expected.envelope);
        assert_eq!((event.key, event.bucket, &event.defect), (expected.key, expected.bucket, &expected.defect));
        let (retrying, before) = (event.retrying.unwrap(), expected.retrying.unwrap());
        assert_eq!((retrying.attempts, retrying.crashes, retrying.blocked), (3, before.crashes, before.blocked));
        assert_eq!((retrying.due_in.as_secs() + 30) / 60, 249, "{retrying:?}");
    }
}

/// The read must start below the long-running writer's event, but a prepared read chooses its start position before it
/// can see that the writer has committed.
#[tokio::test]
async fn prepared_read_finds_an_event_committed_late_by_a_long_running_transaction() {
    let server = dedicated_server(Options::default());
    let mut conn = migrated(&server).await;
    let mut reader = Reader::open(&server.url()).await;
    let mut slow = begin(&server).await;
    let late = insert(&mut slow, "slow").await;
    for _ in 0..5 {
        let id = insert(&mut conn, "a").await;
        assert_eq!(reader.ids(100).await, [id]);
        assert!(reader.read(100).await.events.is_empty());
    }
    // The reader then tracks the writer separately, so it no longer holds back the low watermark.
    read_until_writer_is_long_running(&mut reader, &mut conn).await;
    run(&mut slow, "COMMIT").await.unwrap();
    let id = insert(&mut conn, "a").await;
    assert_eq!(reader.ids(100).await, [late, id]);
    reader.assert_no_unread_events().await;
}

/// A cached plan that kept the old table's OID would look for writers' locks on the wrong table.
#[tokio::test]
async fn cached_plans_use_the_new_events_table_after_it_is_replaced() {
    let server = dedicated_server(Options::default());
    let mut conn = migrated(&server).await;
    let mut reader = Reader::open(&server.url()).await;
    for _ in 0..8 {
        let id = insert(&mut conn, "a").await;
        assert_eq!(reader.ids(100).await, [id]);
    }
    let replace =
        "BEGIN; ALTER TABLE outbox.events RENAME TO former; ALTER SEQUENCE outbox.events_id_seq RENAME TO former_ids;
                   CREATE TABLE outbox.events (LIKE outbox.former INCLUDING ALL); COMMIT";
    run(&mut conn, replace).await.unwrap();
    let error = reader.lane.read(forward(100)).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Restarted, "{error}");
    reader.lane = reader.open_another_lane().await;

    let mut slow = begin(&server).await;
    let late = insert(&mut slow, "b").await;
    let early = insert(&mut conn, "c").await;
    assert_eq!(reader.ids(100).await, [early]);
    assert!(late < early && reader.read(100).await.events.is_empty());
    run(&mut slow, "COMMIT").await.unwrap();
    assert_eq!(reader.ids(100).await, [late]);
    reader.assert_no_unread_events().await;
}
