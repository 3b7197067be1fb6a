//! Producers on Diesel, SeaORM and sqlx 0.8.

mod blocking_diesel;
mod sqlx_08;
#[path = "../../crates/outbox-pg/tests/it/drivers/suite.rs"]
mod suite;

use diesel::result::Error::{NotInTransaction, RollbackTransaction};
use diesel_async::{AsyncConnection as _, AsyncPgConnection};
use outbox_diesel::{Diesel, EnqueueError, Producer};
use outbox_services as services;
use sea_orm::TransactionTrait as _;

#[tokio::test]
async fn events_enqueued_through_diesel_commit_and_roll_back_with_the_transaction() {
    suite::check("diesel", |url, commit| async move {
        let mut conn = AsyncPgConnection::establish(&url).await.unwrap();
        let outside = Producer::<Diesel>::new(suite::SCHEMA).unwrap().enqueue(&mut conn, &suite::events()[0]).await;
        assert!(matches!(outside, Err(EnqueueError::Database { source: NotInTransaction, .. })), "{outside:?}");
        let transaction = conn.transaction(async move |conn| {
            let ids = suite::write_events!(Diesel, conn);
            if commit { Ok(ids) } else { Err(RollbackTransaction) }
        });
        match transaction.await {
            Err(RollbackTransaction) => Vec::new(),
            result => result.unwrap(),
        }
    })
    .await;
}

#[tokio::test]
async fn events_enqueued_through_sea_orm_commit_and_roll_back_with_the_transaction() {
    suite::check("sea_orm", |url, commit| async move {
        let database = sea_orm::Database::connect(url).await.unwrap();
        let tx = database.begin().await.unwrap();
        let ids = suite::write_events!(outbox_sea_orm::SeaOrm, &tx);
        if commit {
            tx.commit().await.unwrap()
        } else {
            tx.rollback().await.unwrap()
        }
        ids
    })
    .await;
}

#[tokio::test]
async fn events_enqueued_through_sqlx_0_8_commit_and_roll_back_with_the_transaction() {
    suite::check("sqlx_08", |url, commit| async move {
        let mut tx = sqlx08::PgPool::connect(&url).await.unwrap().begin().await.unwrap();
        let ids = suite::write_events!(sqlx_08::Sqlx08, &mut tx);
        if commit {
            tx.commit().await.unwrap()
        } else {
            tx.rollback().await.unwrap()
        }
        ids
    })
    .await;
}

#[tokio::test]
async fn events_inserted_through_blocking_diesel_commit_and_roll_back_with_the_transaction() {
    let database = services::postgres::require_database("blocking_diesel");
    let outbox = outbox_pg::Outbox::default();
    let mut reader = outbox_pg::PgConfig::new(&database.url).connect().await.unwrap();
    outbox_pg::migrate::up(&mut reader, outbox.schema()).await.unwrap();

    let mut conn = <diesel::PgConnection as diesel::Connection>::establish(&database.url).unwrap();
    for (order, end) in [(17, Ok(())), (18, Err(RollbackTransaction))] {
        let commits = end.is_ok();
        let result = diesel::Connection::transaction(&mut conn, |conn| {
            blocking_diesel::enqueue(conn, order, "order.paid", r#"{"customer": "Zoë"}"#).unwrap();
            end
        });
        assert_eq!(result.is_ok(), commits);
    }

    let [event] = &outbox.pending(&mut reader).await.unwrap()[..] else { panic!("one event was committed") };
    assert_eq!(event.aggregate_id, "17");
    assert_eq!(event.payload, outbox_core::Payload::raw_json(r#"{"customer": "Zoë"}"#));
}
