//! Tests of migration scripts that run inside another tool's transaction.

use outbox_pg::{SchemaName, migrate};
use sqlx::PgConnection;

use crate::database::{Database, number, run};

async fn settings(conn: &mut PgConnection) -> (String, String) {
    let query = sqlx::query_as("SELECT current_setting('search_path'), current_setting('lock_timeout')");
    query.fetch_one(conn).await.unwrap()
}

#[tokio::test]
async fn script_leaves_the_callers_transaction_and_settings_intact() {
    let database = Database::empty("script_in_transaction");
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    run(&mut conn, "SET search_path = app, public; SET lock_timeout = '7s'").await.unwrap();
    let before = settings(&mut conn).await;
    for (end, schemas) in [("ROLLBACK", 0), ("COMMIT", 1)] {
        run(&mut conn, "BEGIN").await.unwrap();
        run(&mut conn, &migrate::sql_no_transaction(&schema)).await.unwrap();
        assert_eq!(settings(&mut conn).await, before);
        run(&mut conn, end).await.unwrap();
        assert_eq!(number(&mut conn, "SELECT count(*) FROM pg_namespace WHERE nspname = 'outbox'").await, schemas);
    }
    let status = migrate::status(&mut conn, &schema).await.unwrap();
    assert!(status.is_current());

    let first = status.applied[0];
    migrate::down(&mut conn, &schema, first).await.unwrap();
    let upgrade = migrate::sql_from_no_transaction(&schema, first).unwrap();
    for (end, is_current) in [("ROLLBACK", false), ("COMMIT", true)] {
        run(&mut conn, "BEGIN").await.unwrap();
        run(&mut conn, &upgrade).await.unwrap();
        assert_eq!(settings(&mut conn).await, before);
        run(&mut conn, end).await.unwrap();
        assert_eq!(migrate::status(&mut conn, &schema).await.unwrap().is_current(), is_current);
    }
}
