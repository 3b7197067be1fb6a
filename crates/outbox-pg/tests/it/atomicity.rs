//! Tests that an event is stored if and only if its business transaction commits.

use std::time::{Duration, SystemTime};

use outbox_fixtures::wait::guard;
use outbox_pg::{Cancellation, EnqueueError, Outbox};
use sqlx::{Connection, PgPool};

use crate::database::{Database, event, event_types, number, run};

const ORDERS: &str = "CREATE TABLE orders (id bigint PRIMARY KEY)";

#[tokio::test]
async fn event_is_visible_only_after_commit() {
    let database = Database::migrated("atomicity");
    let outbox = Outbox::default();
    let mut conn = database.connect().await;

    let mut tx = conn.begin().await.unwrap();
    outbox.enqueue(&mut tx, &event("rolled back")).await.unwrap();
    tx.rollback().await.unwrap();
    assert_eq!(event_types(&mut conn).await, Vec::<String>::new());

    let mut tx = conn.begin().await.unwrap();
    let id = outbox.enqueue(&mut tx, &event("committed")).await.unwrap();
    let mut other = database.connect().await;
    assert_eq!(event_types(&mut other).await, Vec::<String>::new(), "the event must not be visible before the commit");
    tx.commit().await.unwrap();
    let stored: Vec<uuid::Uuid> =
        sqlx::query_scalar("SELECT event_id FROM outbox.events").fetch_all(&mut other).await.unwrap();
    assert_eq!(stored, [id.as_uuid()]);
    assert_eq!(id.as_uuid().get_version_num(), 7);
}

#[tokio::test]
async fn connection_is_accepted_only_inside_a_transaction() {
    let database = Database::migrated("no_transaction");
    let pool = PgPool::connect(database.url()).await.unwrap();
    let mut conn = pool.acquire().await.unwrap();
    let outbox = Outbox::default();
    let day = Duration::from_secs(86_400);

    run(&mut conn, "BEGIN").await.unwrap();
    let scheduled = outbox.enqueue_in(&mut conn, day, &event("scheduled")).await.unwrap();
    run(&mut conn, "COMMIT; BEGIN").await.unwrap();
    outbox.enqueue(&mut conn, &event("rolled back")).await.unwrap();
    assert_eq!(outbox.cancel(&mut conn, scheduled).await.unwrap(), Cancellation::Cancelled);
    run(&mut conn, "ROLLBACK").await.unwrap();

    // The rollback of a dropped transaction is sent only with the next statement.
    drop(conn.begin().await.unwrap());

    let bare = event("bare");
    for result in [
        outbox.enqueue(&mut conn, &bare).await.map(drop),
        outbox.enqueue_many(&mut conn, [&bare]).await.map(drop),
        outbox.enqueue_in(&mut conn, day, &bare).await.map(drop),
        outbox.enqueue_at(&mut conn, SystemTime::now(), &bare).await.map(drop),
        outbox.cancel(&mut conn, scheduled).await.map(drop),
    ] {
        assert!(matches!(result, Err(EnqueueError::NotInTransaction)), "{result:?}");
    }
    assert_eq!(event_types(&mut conn).await, Vec::<String>::new());
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.scheduled").await, 1);
}

#[tokio::test]
async fn rollback_to_savepoint_discards_only_inner_events() {
    let database = Database::migrated("savepoint");
    let outbox = Outbox::default();
    let mut conn = database.connect().await;
    let mut tx = conn.begin().await.unwrap();
    outbox.enqueue(&mut tx, &event("outer")).await.unwrap();
    let mut inner = tx.begin().await.unwrap();
    outbox.enqueue(&mut inner, &event("inner")).await.unwrap();
    inner.rollback().await.unwrap();
    outbox.enqueue(&mut tx, &event("after")).await.unwrap();
    tx.commit().await.unwrap();
    assert_eq!(event_types(&mut conn).await, ["outer", "after"]);
}

#[tokio::test]
async fn dropped_transaction_stores_no_event() {
    let database = Database::migrated("dropped");
    let pool = PgPool::connect(database.url()).await.unwrap();
    {
        let mut tx = pool.begin().await.unwrap();
        Outbox::default().enqueue(&mut tx, &event("dropped")).await.unwrap();
    }
    pool.close().await; // Waits for the connection to finish its rollback.
    assert_eq!(event_types(&mut database.connect().await).await, Vec::<String>::new());
}

#[tokio::test]
async fn unique_violation_after_enqueue_rolls_back_event() {
    let database = Database::migrated("unique");
    let mut conn = database.connect().await;
    run(&mut conn, ORDERS).await.unwrap();
    run(&mut conn, "INSERT INTO orders VALUES (1)").await.unwrap();
    let mut tx = conn.begin().await.unwrap();
    Outbox::default().enqueue(&mut tx, &event("doomed")).await.unwrap();
    run(&mut tx, "INSERT INTO orders VALUES (1)").await.unwrap_err();
    // PostgreSQL turns the commit of a failed transaction into a rollback.
    tx.commit().await.unwrap();
    assert_eq!(event_types(&mut conn).await, Vec::<String>::new());
}

#[tokio::test]
async fn event_of_a_terminated_session_is_kept_only_if_its_transaction_had_committed() {
    let database = Database::migrated("killed");
    let outbox = Outbox::default();
    let mut killer = database.connect().await;
    run(&mut killer, ORDERS).await.unwrap();
    let guard_ms = i64::try_from(guard().as_millis()).unwrap();
    for (order, commits) in [(1_i64, false), (2, true)] {
        let mut conn = database.connect().await;
        let pid: i32 = sqlx::query_scalar("SELECT pg_backend_pid()").fetch_one(&mut conn).await.unwrap();
        let mut tx = conn.begin().await.unwrap();
        sqlx::query("INSERT INTO orders VALUES ($1)").bind(order).execute(&mut *tx).await.unwrap();
        outbox.enqueue(&mut tx, &event(&format!("order {order}"))).await.unwrap();
        let kill = sqlx::query("SELECT pg_terminate_backend($1, $2)").bind(pid).bind(guard_ms);
        if commits {
            tx.commit().await.unwrap();
            kill.execute(&mut killer).await.unwrap();
        } else {
            kill.execute(&mut killer).await.unwrap();
            tx.commit().await.unwrap_err();
        }
    }
    assert_eq!(event_types(&mut killer).await, ["order 2"]);
    assert_eq!(number(&mut killer, "SELECT sum(id)::bigint FROM orders").await, 2);
}
