//! Tests that upgrading from each version preserves the rows of every table, and that the current relay can process
//! them.

use outbox_core::Store as _;
use outbox_fixtures::tier::is_full;
use outbox_pg::dead_letters::{self, Redriven};
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{SchemaName, migrate};

use crate::database::{Database, number, run};
use crate::lane::{ROUTE, Reader};

/// Rows as written by the first version's relays, producers and operators. The lease of the route's owner has expired.
const ROWS: &str = r#"
    INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers) VALUES
      ('order', '1', 'placed', '{"n":  1.10, "n": 2}', NULL, NULL, '{"tenant": "a"}'),
      ('order', '2', 'photo', NULL, '\x00ff0a', 'image/png', NULL),
      ('cart', '3', 'paid', 'null', NULL, NULL, NULL);
    INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts, last_error_kind, last_error)
      SELECT id, event_id, bucket, aggregate_type, aggregate_id, 3, 'failed', 'no' FROM outbox.events WHERE id = 2;
    INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts,
                                     reason_kind, reason)
      VALUES (11, gen_random_uuid(), 'order', '4', 'refused', '4', now(), 10, 'failed', 'no');
    INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts)
      VALUES (12, gen_random_uuid(), 'order', '5', 'published', '5', now(), 0);
    INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
      VALUES ('order', '6', 'expired', '6', now()), ('order', '7', 'later', '7', now() + interval '1 day');
    INSERT INTO outbox.relays (id, route, name, lease_end, config_fingerprint, version)
      VALUES ('00000000-0000-4000-8000-000000000001', 'orders', 'of before', now() - interval '1 minute', 'before', '0.0.1');
    INSERT INTO outbox.buckets (route, bucket, owner, token)
      SELECT 'orders', n, '00000000-0000-4000-8000-000000000001', 7 FROM generate_series(0, 63) AS n;
    UPDATE outbox.config_in_force SET fingerprint = 'before';
    INSERT INTO outbox.audit (action, affected, reason) VALUES ('discard', 3, 'test data')"#;

/// Selects every row of every table as JSON.
const ALL: &str = "
    SELECT 'events' AS name, to_jsonb(t) AS content FROM outbox.events AS t
    UNION ALL SELECT 'retries', to_jsonb(t) FROM outbox.retries AS t
    UNION ALL SELECT 'dead_letters', to_jsonb(t) FROM outbox.dead_letters AS t
    UNION ALL SELECT 'history', to_jsonb(t) FROM outbox.history AS t
    UNION ALL SELECT 'scheduled', to_jsonb(t) FROM outbox.scheduled AS t
    UNION ALL SELECT 'relays', to_jsonb(t) FROM outbox.relays AS t
    UNION ALL SELECT 'buckets', to_jsonb(t) FROM outbox.buckets AS t
    UNION ALL SELECT 'config_in_force', to_jsonb(t) FROM outbox.config_in_force AS t
    UNION ALL SELECT 'audit', to_jsonb(t) FROM outbox.audit AS t";

#[tokio::test]
async fn upgrade_from_every_version_preserves_rows() {
    let database = Database::migrated("migrations_rows");
    let (schema, mut conn) = (SchemaName::default(), database.connect().await);
    let versions = migrate::status(&mut conn, &schema).await.unwrap().applied;
    for (at, &version) in versions.iter().enumerate() {
        // Without `--full`, start only from the previous version and from the first, which runs every later migration.
        if !is_full() && ![0, versions.len() - 2].contains(&at) {
            continue;
        }

        migrate::down(&mut conn, &schema, 0).await.unwrap();
        migrate::up(&mut conn, &schema).await.unwrap();
        migrate::down(&mut conn, &schema, version).await.unwrap();
        run(&mut conn, ROWS).await.unwrap();
        run(&mut conn, &format!("CREATE TEMP TABLE before AS {ALL}")).await.unwrap();
        assert_eq!(number(&mut conn, "SELECT count(DISTINCT name) FROM before").await, 9);

        assert_eq!(migrate::up(&mut conn, &schema).await.unwrap(), versions[at + 1..]);
        // Compare by containment, because an upgrade may add columns.
        let changed = format!(
            "SELECT count(*) FROM before AS b WHERE NOT EXISTS (SELECT FROM ({ALL}) AS a WHERE a.name = b.name AND a.content @> b.content)"
        );
        assert_eq!(number(&mut conn, &changed).await, 0, "from {version}");
        run(&mut conn, "DROP TABLE before").await.unwrap();

        let mut reader = Reader::open(database.url()).await;
        assert_eq!(reader.store.promote(ROUTE).await.unwrap().events, 1);
        let (all, operator) = (Selector::default(), Operator::default());
        let redriven =
            dead_letters::redrive(&mut conn, &schema, &all, &operator, Redriven::SameId, 0, 10).await.unwrap();
        assert_eq!(redriven.affected, 1);
        let events = reader.read(10).await.events;
        let types: Vec<_> = events.iter().map(|event| event.envelope.event_type.as_str()).collect();
        assert_eq!(types, ["placed", "photo", "paid", "expired", "refused"], "from {version}");
        assert_eq!(events.iter().map(|event| event.retrying.is_some()).collect::<Vec<_>>()[..3], [false, true, false]);
        reader.settle(&events).await;
        reader.assert_no_unread_events().await;
        reader.release().await;
        reader.store.close().await;
    }
}
