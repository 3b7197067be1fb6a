//! Tests of write-backs with error text that the database encoding cannot represent, and with reused IDs.

use outbox_core::{Change, Store, WriteBack, WriteBackStatus};
use outbox_pg::{SchemaName, migrate};
use sqlx::{AssertSqlSafe, Connection, PgConnection};

use crate::database::{Database, number, run};
use crate::lane::{Reader, insert};

/// The row ID and the event ID both repeat if the sequence restarts and a producer that sets its own event IDs writes
/// the same event again.
#[tokio::test]
async fn dead_lettering_succeeds_if_an_older_dead_letter_has_the_same_row_id_and_event_id() {
    let database = Database::migrated("same_letter");
    let mut conn = database.connect().await;
    let insert = "INSERT INTO outbox.events (event_id, aggregate_type, aggregate_id, event_type, payload) \
                  VALUES ('00000000-0000-0000-0000-000000000001', 'order', '1', 'placed', '{}')";
    for round in 1..=2_i64 {
        run(&mut conn, "TRUNCATE outbox.events RESTART IDENTITY").await.unwrap();
        run(&mut conn, insert).await.unwrap();
        let mut reader = Reader::open(database.url()).await;
        let event = reader.read(1).await.events.remove(0);
        let dead = WriteBack {
            id: event.envelope.id,
            event_id: event.envelope.event_id,
            bucket: event.bucket,
            attempts: 1,
            crashes: 0,
            kind: "rejected",
            error: format!("round {round}"),
            change: Change::Dead,
        };
        let done = reader.store.write_back(&reader.ownership, &[dead]).await.unwrap();
        assert_eq!(done, [WriteBackStatus::Done], "round {round}");
        assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.dead_letters WHERE id = 1").await, round);
        reader.release().await;
    }
    let back: bool = sqlx::query_scalar(AssertSqlSafe("SELECT outbox.redrive('00000000-0000-0000-0000-000000000001')"))
        .fetch_one(&mut conn)
        .await
        .unwrap();
    assert!(back, "both dead letters are redriven");
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.events").await, 2);
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn write_back_succeeds_with_error_text_outside_database_encoding() {
        let database = Database::empty("encodings");
        let mut admin = database.connect().await;
        for encoding in ["LATIN1", "SQL_ASCII", "EUC_JP"] {
            let name = format!("{}_{encoding}", database.name());
            let options = format!("ENCODING '{encoding}' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0");
            run(&mut admin, &format!("CREATE DATABASE \"{name}\" {options}")).await.unwrap();
            let url = database.url().replace(database.name(), &name);
            let mut conn = PgConnection::connect(&url).await.unwrap();
            migrate::up(&mut conn, &SchemaName::default()).await.unwrap();
            for aggregate in ["a", "b"] {
                insert(&mut conn, aggregate).await;
            }
            let mut reader = Reader::open(&url).await;
            let events = reader.read(10).await.events;
            let texts = ["refused…: zażółć 🦀".to_owned(), "…".repeat(1365)];
            let changes: Vec<WriteBack> = (events.iter().zip(texts))
                .zip([Change::Dead, Change::Retry { delay: std::time::Duration::ZERO }])
                .map(|((event, error), change)| WriteBack {
                    id: event.envelope.id,
                    event_id: event.envelope.event_id,
                    bucket: event.bucket,
                    attempts: 1,
                    crashes: 0,
                    kind: "failed",
                    error,
                    change,
                })
                .collect();
            let done = reader.store.write_back(&reader.ownership, &changes).await;
            assert_eq!(done.unwrap(), [WriteBackStatus::Done; 2], "{encoding}");
            let reason: String =
                sqlx::query_scalar("SELECT reason FROM outbox.dead_letters").fetch_one(&mut conn).await.unwrap();
            assert!(reason.starts_with("refused") && reason.ends_with(['🦀', '}']), "{encoding}: {reason}");
            assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.retries").await, 1, "{encoding}");
            reader.store.close().await;
            conn.close().await.unwrap();
            run(&mut admin, &format!("DROP DATABASE \"{name}\" WITH (FORCE)")).await.unwrap();
        }
    }
}
