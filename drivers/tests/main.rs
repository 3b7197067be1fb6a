//! Producers on diesel-async, SeaORM and sqlx 0.8.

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
