//! Tests of the full sweep, which looks for events that the reads have missed.

use outbox_testkit::services::postgres::Options;
use sqlx::PgConnection;

use crate::database::run;
use crate::lane::{Reader, dedicated_server, migrated, skip_to_next_sample};

/// Inserts more events than one page of a sweep covers, and lets the reader pass them without deleting them.
async fn add_waiting_events(conn: &mut PgConnection, reader: &mut Reader) {
    let insert = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                  SELECT 'order', '1', 'changed', '{}' FROM generate_series(1, 15000)";
    run(conn, insert).await.unwrap();

    let mut read = 0;
    while read < 15_000 {
        read += reader.ids(5_000).await.len();
    }
    for _ in 0..3 {
        skip_to_next_sample().await;
        assert_eq!(reader.ids(100).await, [0; 0]);
    }
}

#[tokio::test]
async fn sweep_ends_although_the_table_keeps_growing() {
    let server = dedicated_server(Options::default());
    let mut conn = migrated(&server).await;
    let mut reader = Reader::open(&server.url()).await;
    add_waiting_events(&mut conn, &mut reader).await;

    let mut page = reader.lane.sweep(0).await.unwrap();
    assert!(page.next.is_some(), "{page:?}");
    add_waiting_events(&mut conn, &mut reader).await;

    let mut scanned = page.scanned_rows;
    while let Some(after) = page.next {
        page = reader.lane.sweep(after).await.unwrap();
        scanned += page.scanned_rows;
    }
    assert_eq!(scanned, 15_000);
}
