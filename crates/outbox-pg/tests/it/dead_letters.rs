//! Tests of redriving and discarding dead letters: concurrency, ordering, privileges and page sizes.

use std::error::Error;

use outbox_pg::dead_letters::{MAX_CHANGED, Redriven, discard, list, redrive, show};
use outbox_pg::inbox::InboxError;
use outbox_pg::migrate::MigrateError;
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::status::StatusError;
use outbox_pg::{EnqueueError, QueryError, SchemaName, blocked, migrate};
use sqlx::PgConnection;

use crate::database::{Database, run};

/// Creates a database with `count` dead letters across ten aggregates. Lower IDs have later failure times.
async fn prepared(name: &str, count: u32) -> Database {
    let database = Database::migrated(name);
    run(&mut database.connect().await, &fill(count)).await.unwrap();
    database
}

fn fill(count: u32) -> String {
    format!(
        "INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, \
           attempts, reason_kind, reason, died_at) \
         SELECT i, gen_random_uuid(), 'order', i % 10, 'placed', i::text::json, now(), 1, 'failed', 'refused', \
           now() - i * interval '1 second' FROM generate_series(1, {count}) AS i ORDER BY random()"
    )
}

async fn number(conn: &mut PgConnection, sql: &'static str) -> i64 {
    sqlx::query_scalar(sql).fetch_one(conn).await.unwrap()
}

/// Redrives all dead letters page by page and returns their number.
async fn redrive_all(conn: &mut PgConnection, page_size: u32) -> u64 {
    let (schema, all, anonymous) = (SchemaName::default(), Selector::default(), Operator::default());
    let (mut affected, mut next) = (0, Some(0));
    while let Some(after) = next {
        let done = redrive(conn, &schema, &all, &anonymous, Redriven::SameId, after, page_size).await.unwrap();
        (affected, next) = (affected + done.affected, done.next);
    }
    affected
}

const EVENTS: &str = "SELECT count(*) FROM outbox.events";
/// Counts the events that are out of order. Each payload holds the event's original row ID.
const OUT_OF_ORDER: &str = "SELECT count(*) FROM (SELECT payload::text::int AS old, lag(payload::text::int) OVER (ORDER BY id) \
                            AS before FROM outbox.events) AS e WHERE old <= before";

// Three operators use different page sizes, and there are more dead letters than one transaction may change.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_redrives_enqueue_each_event_once_in_order() {
    let count = 2 * MAX_CHANGED + 7;
    let database = prepared("dead_two", count).await;
    let (mut one, mut two, mut three) = (database.connect().await, database.connect().await, database.connect().await);
    let (first, second, third) =
        tokio::join!(redrive_all(&mut one, 100), redrive_all(&mut two, u32::MAX), redrive_all(&mut three, 33));
    assert_eq!(first + second + third, u64::from(count));
    assert_eq!((number(&mut one, EVENTS).await, number(&mut one, OUT_OF_ORDER).await), (i64::from(count), 0));
    assert_eq!(number(&mut one, "SELECT sum(affected)::bigint FROM outbox.audit").await, i64::from(count));
}

#[tokio::test]
async fn only_operator_role_can_discard_dead_letters() {
    let database = prepared("dead_rights", 3).await;
    let (schema, all, anonymous) = (SchemaName::default(), Selector::default(), Operator::default());
    let mut conn = database.connect().await;
    run(&mut conn, &migrate::roles_sql(&schema)).await.unwrap();
    for role in ["outbox_relay", "outbox_reader"] {
        run(&mut conn, &format!("SET SESSION AUTHORIZATION {role}")).await.unwrap();
        let denied = discard(&mut conn, &schema, &all, &anonymous, 0).await.unwrap_err();
        assert_eq!(denied.sqlstate(), Some("42501"), "{role}");
        run(&mut conn, "RESET SESSION AUTHORIZATION").await.unwrap();
    }
    run(&mut conn, "SET SESSION AUTHORIZATION outbox_operator").await.unwrap();
    let listed = list(&mut conn, &schema, &all, 0, 10).await.unwrap();
    assert_eq!(listed.iter().map(|letter| letter.id).collect::<Vec<_>>(), [1, 2, 3]);
    let (letter, body) = show(&mut conn, &schema, listed[0].event_id).await.unwrap().remove(0);
    assert_eq!((letter.event_id, body.payload.as_deref()), (listed[0].event_id, Some("1")));
    let one = Selector::default().with_event_ids([listed[0].event_id]);
    let sent = redrive(&mut conn, &schema, &one, &anonymous, Redriven::NewId, 0, 10).await.unwrap();
    assert_eq!((sent.affected, discard(&mut conn, &schema, &all, &anonymous, 0).await.unwrap().affected), (1, 2));
    let other = "INSERT INTO outbox.audit (who, action, affected) VALUES ('another', '', 1)";
    run(&mut conn, other).await.unwrap_err();
    let denied = run(&mut conn, "DELETE FROM outbox.audit").await.unwrap_err();
    assert!(denied.to_string().contains("permission denied"), "{denied}");
}

#[tokio::test]
async fn errors_do_not_show_the_rejected_row() {
    let database = prepared("dead_redacted", 1).await;
    let (schema, all, anonymous) = (SchemaName::default(), Selector::default(), Operator::default());
    let mut conn = database.connect().await;
    let reject = "UPDATE outbox.dead_letters SET payload = '\"hunter2\"'; \
                  ALTER TABLE outbox.events ADD CONSTRAINT no_orders CHECK (aggregate_type <> 'order')";
    run(&mut conn, reject).await.unwrap();

    let wrappers: [fn(QueryError) -> Box<dyn Error>; 5] = [
        |error| Box::new(error),
        |error| Box::new(EnqueueError::from(error.into_driver_error())),
        |error| Box::new(InboxError::from(error.into_driver_error())),
        |error| Box::new(MigrateError::from(error.into_driver_error())),
        |error| Box::new(StatusError::from(error.into_driver_error())),
    ];
    for wrap in wrappers {
        let error = redrive(&mut conn, &schema, &all, &anonymous, Redriven::SameId, 0, 10).await.unwrap_err();
        assert_eq!(error.sqlstate(), Some("23514"));
        assert!(format!("{:?}", error.driver_error()).contains("hunter2"), "the server sent no row");

        let error = wrap(error);
        let shown = format!("{error} {error:?} {error:#?}");
        assert!(shown.contains("no_orders") && !shown.contains("hunter2"), "{shown}");
    }
}

mod slow {
    use super::*;

    /// A row limit is not enough: a page of 1,000 large events would exceed the statement timeout.
    #[tokio::test]
    async fn redrive_and_skip_pages_are_limited_by_bytes() {
        let database = prepared("dead_large", 10).await;
        let (schema, all, anonymous) = (SchemaName::default(), Selector::default(), Operator::default());
        let mut conn = database.connect().await;
        let enlarge = "ALTER TABLE outbox.dead_letters ALTER payload_bytes SET STORAGE EXTERNAL; \
                       UPDATE outbox.dead_letters SET payload = NULL, payload_bytes = repeat('x', 4194304)::bytea; \
                       ALTER TABLE outbox.events ALTER payload_bytes SET STORAGE EXTERNAL";
        run(&mut conn, enlarge).await.unwrap();
        let (mut pages, mut next) = (Vec::new(), Some(0));
        while let Some(after) = next {
            let done = redrive(&mut conn, &schema, &all, &anonymous, Redriven::SameId, after, u32::MAX).await.unwrap();
            pages.push(done.affected);
            next = done.next;
        }
        assert_eq!(pages, [4, 4, 2]);

        let block = "INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked) \
                     SELECT id, event_id, bucket, aggregate_type, aggregate_id, true FROM outbox.events";
        run(&mut conn, block).await.unwrap();
        let skipped = blocked::skip(&mut conn, &schema, &all, &anonymous, 0).await.unwrap();
        assert!(skipped.affected == 4 && skipped.next.is_some(), "{skipped:?}");
    }
}
