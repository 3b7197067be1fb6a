//! Tests of discarding undelivered events.

use outbox_pg::events::{count_undelivered, discard};
use outbox_pg::operator::{Changed, Operator, Selector};
use outbox_pg::{SchemaName, migrate};

use crate::database::{Database, event_types, number, run};

#[tokio::test]
async fn operator_discards_matching_events_with_their_retry_rows() {
    let database = Database::migrated("discard_events");
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    let events = "
        INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
        VALUES ('user', '1', 'blocked', '1'), ('user', '1', 'retrying', '1'), ('user', '1', 'pending', '1'),
               ('user', '2', 'blocked', '1'), ('order', '1', 'pending', '1');
        INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked)
        SELECT id, event_id, bucket, aggregate_type, aggregate_id, event_type = 'blocked'
          FROM outbox.events WHERE event_type <> 'pending'";
    run(&mut conn, events).await.unwrap();
    run(&mut conn, &migrate::roles_sql(&schema)).await.unwrap();
    run(&mut conn, "SET SESSION AUTHORIZATION outbox_operator").await.unwrap();

    let selector = Selector::default().with_aggregate_type("user").with_aggregate_id("1");
    let operator = Operator::default().with_reason("erasure");
    assert_eq!(count_undelivered(&mut conn, &schema, &selector, 0).await.unwrap(), Changed::new(3, None));
    assert_eq!(discard(&mut conn, &schema, &selector, &operator, 0).await.unwrap().changed, Changed::new(3, None));
    assert_eq!(discard(&mut conn, &schema, &selector, &operator, 0).await.unwrap().changed, Changed::new(0, None));
    assert_eq!(event_types(&mut conn).await, ["blocked", "pending"]);
    assert_eq!(number(&mut conn, "SELECT sum(id)::bigint FROM outbox.retries").await, 4);
    let audited =
        "SELECT count(*) FROM outbox.audit WHERE (action, affected, reason) = ('events discard', 3, 'erasure')";
    assert_eq!(number(&mut conn, audited).await, 1);
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn one_discard_call_deletes_and_scans_a_bounded_number_of_rows() {
        let database = Database::migrated("discard_pages");
        let (mut conn, schema) = (database.connect().await, SchemaName::default());
        let backlog = "
            INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', '1', CASE WHEN n <= 10001 OR n >= 110000 THEN 'unwanted' ELSE 'wanted' END, '1'
              FROM generate_series(1, 110001) AS n";
        run(&mut conn, backlog).await.unwrap();
        let (selector, operator) = (Selector::default().with_event_type("unwanted"), Operator::default());
        for (after, affected, next) in [(0, 10_000, Some(10_000)), (10_000, 2, Some(110_000)), (110_000, 1, None)] {
            let expected = Changed::new(affected, next);
            assert_eq!(count_undelivered(&mut conn, &schema, &selector, after).await.unwrap(), expected);
            assert_eq!(discard(&mut conn, &schema, &selector, &operator, after).await.unwrap().changed, expected);
        }
        assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.events").await, 99_998);
    }

    #[tokio::test]
    async fn discard_of_several_pages_waits_for_relays_only_on_the_last() {
        let database = Database::migrated("discard_hold");
        let mut conn = database.connect().await;
        let schema = SchemaName::default();
        // The relay never renews its lease, so every hold reports it.
        let setup = "
            INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', '1', 'placed', '1' FROM generate_series(1, 10001);
            INSERT INTO outbox.relays (id, route, name, lease_end, config_fingerprint, version)
            VALUES (gen_random_uuid(), 'orders', 'frozen', now() + interval '1 day', '', '0.1.9')";
        run(&mut conn, setup).await.unwrap();
        let selector = Selector::default();
        let operator = Operator::default();

        let first = discard(&mut conn, &schema, &selector, &operator, 0).await.unwrap();
        assert_eq!((first.changed, first.unaware_relays.len()), (Changed::new(10_000, Some(10_000)), 0));

        let last = discard(&mut conn, &schema, &selector, &operator, 10_000).await.unwrap();
        assert_eq!((last.changed, last.unaware_relays.len()), (Changed::new(1, None), 1));
    }
}
