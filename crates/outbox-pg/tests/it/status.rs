//! Tests that the status query reports the contents of the tables and estimates large counts.

use outbox_core::BreakerState;
use outbox_fixtures::committed;
use outbox_pg::status::{COUNT_LIMIT, Count, StatusError, pending, status};
use outbox_pg::{Outbox, SchemaName};

use crate::database::{Database, event, run};

const fn exactly(rows: u64) -> Count {
    Count { rows, exact: true }
}

#[tokio::test]
async fn status_reports_backlog_retries_and_owners() {
    let database = Database::migrated("status");
    let schema = SchemaName::default();
    let mut conn = database.connect().await;
    let empty = status(&mut conn, &schema).await.unwrap();
    assert_eq!((empty.pending.count, empty.pending.oldest_age), (exactly(0), None));
    assert!(empty.migrations.is_current() && empty.owners.is_empty());

    committed!(&mut conn, |tx| Outbox::default().enqueue_many(tx, &[event("a"), event("b"), event("c")]))
        .await
        .unwrap();
    run(
        &mut conn,
        "UPDATE outbox.events SET created_at = now() - interval '1 hour' WHERE event_type = 'a'; \
         INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked) \
         SELECT id, event_id, bucket, aggregate_type, aggregate_id, event_type = 'b' FROM outbox.events \
          WHERE event_type < 'c'; \
         INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, \
           attempts, reason_kind, reason) VALUES (99, gen_random_uuid(), 'a', 'b', 'c', '1', now(), 1, 'failed', ''); \
         INSERT INTO outbox.relays (id, route, name, lease_end, config_fingerprint, version) \
         VALUES ('00000000-0000-0000-0000-000000000001', 'orders', 'one', now() + interval '1 hour', '', '0.1'); \
         INSERT INTO outbox.relays (id, route, name, lease_end, config_fingerprint, version, condition, renewed_at) \
         SELECT gen_random_uuid(), 'orders', lease, now() + lease::interval, 'other', '0.2', '{\"breaker\": \"open\"}', now() \
           FROM (VALUES ('1 hour'), ('-1 hour')) AS lives (lease); \
         INSERT INTO outbox.buckets (route, bucket, owner, token, deaths) \
         SELECT 'orders', n, CASE WHEN n < 60 THEN '00000000-0000-0000-0000-000000000001'::uuid END, 1, n % 2 \
           FROM generate_series(0, 63) AS n",
    )
    .await
    .unwrap();
    let report = status(&mut conn, &schema).await.unwrap();
    assert_eq!(report.pending.count, exactly(3));
    assert_eq!(report.pending.oldest_age.unwrap().as_secs() / 60, 60);
    assert_eq!((report.scheduled, report.in_force), (exactly(0), None));
    assert_eq!((report.retries, report.blocked, report.dead_letters), (exactly(1), exactly(1), exactly(1)));
    let [owned, free, standby] = report.owners.as_slice() else { panic!("{:?}", report.owners) };
    assert_eq!((owned.buckets, owned.name.as_deref(), owned.deaths), (60, Some("one"), 1));
    // The owner has no condition, like a relay of an older version. The second relay has a condition but no buckets.
    assert_eq!((&owned.condition, owned.report_age), (&None, None));
    assert_eq!(
        (standby.buckets, standby.name.as_deref(), standby.fingerprint.as_deref()),
        (0, Some("1 hour"), Some("other"))
    );
    assert_eq!(standby.condition.as_ref().unwrap().breaker, Some(BreakerState::Open));
    assert!(standby.report_age.is_some());
    assert_eq!(owned.lease_left.unwrap().as_secs() / 60, 59);
    assert_eq!((free.buckets, free.owner, free.lease_left), (4, None, None));
    let last = pending(&mut conn, &schema, 2).await.unwrap();
    assert_eq!(last.count, exactly(1));
    // After a route is renamed, the unowned buckets of its old name are not reported.
    for (name, owners) in [("orders", 3), ("renamed", 2)] {
        let put = format!("UPDATE outbox.config_in_force SET routes = '[{{\"name\": \"{name}\"}}]'");
        run(&mut conn, &put).await.unwrap();
        assert_eq!(status(&mut conn, &schema).await.unwrap().owners.len(), owners, "{name}");
    }
}

#[tokio::test]
async fn large_backlog_count_is_estimated() {
    let database = Database::migrated("status_backlog");
    let mut conn = database.connect().await;
    let fill = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
                SELECT 'a', 'b', 'c', '1' FROM generate_series(1, 30000)";
    run(&mut conn, fill).await.unwrap();
    run(&mut conn, "ANALYZE outbox.events").await.unwrap();
    let report = pending(&mut conn, &SchemaName::default(), 0).await.unwrap();
    assert!(!report.count.exact && report.count.rows > COUNT_LIMIT, "{report:?}");
}

#[tokio::test]
async fn status_reports_missing_schema_and_privileges() {
    let database = Database::empty("status_named");
    let schema = SchemaName::default();
    let mut conn = database.connect().await;
    let error = status(&mut conn, &schema).await.unwrap_err();
    assert!(matches!(error, StatusError::Unprepared { .. }), "{error:?}");

    outbox_pg::migrate::up(&mut conn, &schema).await.unwrap();
    run(&mut conn, &outbox_pg::migrate::roles_sql(&schema)).await.unwrap();
    let mut producer = database.connect().await;
    run(&mut producer, "SET SESSION AUTHORIZATION outbox_producer").await.unwrap();
    let error = status(&mut producer, &schema).await.unwrap_err();
    assert!(matches!(error, StatusError::Denied { .. }) && error.to_string().contains("the reader role"), "{error}");
    let mut relay = database.connect().await;
    run(&mut relay, "SET SESSION AUTHORIZATION outbox_relay").await.unwrap();
    status(&mut relay, &schema).await.unwrap();
}
