//! Triggers from the hand-written cut-over recipes coexist with those that `adopt` generates.

use super::fixture::Fixture;

const TABLES: &str = "
    CREATE TABLE outboxevent (id uuid DEFAULT gen_random_uuid(), aggregatetype text, aggregateid text, type text, payload jsonb);
    CREATE TABLE outbox_events (id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text,
                                payload jsonb, processed_at timestamptz);
    CREATE TABLE outbox (id serial, aggregate_type text, aggregate_id text, event_type text, payload jsonb, status text);
    CREATE TABLE invoices (LIKE outbox_events INCLUDING ALL)";

const INSERTS: &str = "
    DELETE FROM outbox.events;
    INSERT INTO outboxevent VALUES (DEFAULT, 'outboxevent', '1', 'changed', '{}');
    INSERT INTO outbox_events VALUES (DEFAULT, 'outbox_events', '1', 'changed', '{}');
    INSERT INTO outbox VALUES (DEFAULT, 'outbox', '1', 'changed', '{}');
    INSERT INTO invoices VALUES (DEFAULT, 'invoices', '1', 'changed', '{}')";

/// Inserts a row into each table, and returns the tables that forwarded it.
fn forwarding(fixture: &Fixture) -> String {
    fixture.apply(INSERTS);
    fixture.db.psql("SELECT string_agg(aggregate_type, ' ' ORDER BY id) FROM outbox.events")
}

#[tokio::test(flavor = "multi_thread")]
async fn old_recipes_keep_forwarding_when_another_table_is_adopted() {
    let fixture = Fixture::shared("adopt_old_recipes");
    fixture.apply(TABLES);
    fixture.apply(include_str!("old_recipes.sql"));
    assert_eq!(forwarding(&fixture), "outboxevent outbox_events outbox");

    // A second trigger would forward every row twice.
    let again = fixture.adopt("outbox_events", "", &["--sql=cutover"]);
    let error = fixture.db.try_psql(&again).unwrap_err().to_string();
    assert!(error.contains("outbox_events already has a trigger"), "{error}");

    for undo in ["--sql=rollback", "--sql=cleanup"] {
        fixture.apply(&fixture.adopt("invoices", "", &["--sql"]));
        assert_eq!(forwarding(&fixture), "outboxevent outbox_events outbox invoices");
        fixture.apply(&fixture.adopt("invoices", "", &[undo]));
        if undo == "--sql=cleanup" {
            let error = fixture.db.try_psql("INSERT INTO invoices DEFAULT VALUES").unwrap_err().to_string();
            assert!(error.contains("replaced_by_outbox_events"), "a forgotten writer must fail: {error}");
            fixture.apply("ALTER TABLE invoices DROP CONSTRAINT replaced_by_outbox_events");
        }
        assert_eq!(forwarding(&fixture), "outboxevent outbox_events outbox", "{undo}");
    }
}
