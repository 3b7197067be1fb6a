//! Producers on sqlx, tokio-postgres and deadpool-postgres. The ORMs are tested in the `drivers` workspace.

mod suite;

use std::time::Duration;

use outbox_core::Event;
use outbox_pg::Outbox;
use outbox_producer::{Producer, TokioPostgres};
use outbox_testkit::services;
use tokio_postgres::{Client, NoTls};

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

#[tokio::test]
async fn events_enqueued_through_sqlx_commit_and_roll_back_with_the_transaction() {
    suite::check("sqlx", |url, commit| async move {
        let outbox = Outbox::new(suite::SCHEMA.parse().unwrap());
        let mut tx = sqlx::PgPool::connect(&url).await.unwrap().begin().await.unwrap();
        let (mut writer, mut ids) = (outbox.in_transaction(&mut tx), Vec::new());
        let mut boxed: Vec<Box<dyn Event + Send>> = Vec::new();
        for event in suite::events() {
            ids.push(writer.enqueue(&event).await.unwrap());
            boxed.push(Box::new(event));
        }
        ids.extend(writer.enqueue_many(boxed).await.unwrap());
        writer.enqueue_in(Duration::from_secs(86_400), &suite::events()[0]).await.unwrap();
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
async fn events_enqueued_through_tokio_postgres_commit_and_roll_back_with_the_transaction() {
    suite::check("tokio_postgres", |url, commit| async move {
        let mut client = connect(&url).await;
        let tx = client.transaction().await.unwrap();
        let ids = suite::write_events!(TokioPostgres, &tx);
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
async fn events_enqueued_through_deadpool_commit_and_roll_back_with_the_transaction() {
    suite::check("deadpool", |url, commit| async move {
        let manager = deadpool_postgres::Manager::new(url.parse().unwrap(), NoTls);
        let pool = deadpool_postgres::Pool::builder(manager).build().unwrap();
        let mut client = pool.get().await.unwrap();
        let tx = client.transaction().await.unwrap();
        let ids = suite::write_events!(TokioPostgres, &tx);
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
async fn database_error_names_the_constraint_without_leaking_row_data() {
    let database = services::postgres::require_database("driver_error");
    let mut client = connect(&database.url).await;
    client.batch_execute(&outbox_pg::migrate::sql(&outbox_pg::SchemaName::default())).await.unwrap();
    client.batch_execute("ALTER TABLE outbox.events ADD CONSTRAINT closed CHECK (false)").await.unwrap();
    let tx = client.transaction().await.unwrap();
    let error = Producer::<TokioPostgres>::default().enqueue(&tx, &suite::events()[0]).await.unwrap_err();
    for text in [format!("{error}"), format!("{error:?}")] {
        assert!(text.contains("closed") && !text.contains("Zoë"), "{text}");
    }
}

#[test]
fn invalid_schema_is_rejected() {
    for schema in ["", "a\0", &"x".repeat(64)] {
        assert_eq!(Producer::<TokioPostgres>::new(schema).unwrap_err().field, "schema");
    }
}
