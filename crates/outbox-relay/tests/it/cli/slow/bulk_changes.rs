//! Bulk operator commands affect only the events that existed when they started, and each only once.

use crate::cli::binary::relay;
use crate::cli::database::migrated;

/// Inserts one row more than a bulk command handles per transaction, and adds triggers that insert another row after
/// each of its batches.
const GROWING: &str = "
  INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
  SELECT 'order', i, 'placed', '1' FROM generate_series(1, 10001) AS i;
  INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked)
  SELECT id, event_id, bucket, aggregate_type, aggregate_id, true FROM outbox.events;
  INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
  SELECT 'order', i, 'placed', '1', now() + interval '1 day' FROM generate_series(1, 10001) AS i;
  CREATE FUNCTION one_more_blocked() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    WITH written AS (INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                     VALUES ('order', '1', 'late', '1') RETURNING *)
    INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked)
    SELECT id, event_id, bucket, aggregate_type, aggregate_id, true FROM written;
    RETURN NULL; END $$;
  CREATE FUNCTION one_more_scheduled() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
    VALUES ('order', '1', 'late', '1', now() + interval '1 day');
    RETURN NULL; END $$;
  CREATE FUNCTION one_more_dead() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts,
                                     reason_kind, reason)
    VALUES (1000000, gen_random_uuid(), 'order', '1', 'late', '1', now(), 1, 'failed', 'refused');
    RETURN NULL; END $$;
  CREATE TRIGGER more AFTER DELETE ON outbox.events FOR EACH STATEMENT EXECUTE FUNCTION one_more_blocked();
  CREATE TRIGGER more AFTER DELETE ON outbox.scheduled FOR EACH STATEMENT EXECUTE FUNCTION one_more_scheduled();
  CREATE TRIGGER more AFTER DELETE ON outbox.dead_letters FOR EACH STATEMENT EXECUTE FUNCTION one_more_dead()";

#[test]
fn bulk_commands_skip_events_added_while_they_run() {
    let db = migrated("cli_meanwhile");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
    db.psql(GROWING).unwrap();
    let check = |args: &[&str], expected: &str, table: &str| {
        let done = relay(directory.path(), &[args, &["--all", "--reason", "test data"]].concat(), &env, "");
        assert_eq!(done.stdout, expected, "{done:?}");
        assert!(done.stderr.contains("selecting events before 20"), "{done:?}");
        let late = db.psql(&format!("SELECT count(*) > 1, every(event_type = 'late') FROM outbox.{table}")).unwrap();
        assert_eq!(late, "t|t", "{args:?}");
    };
    check(&["scheduled", "cancel"], "10001 cancelled\n", "scheduled");
    check(&["blocked", "skip"], "10001 became dead letters\n", "events");
    check(&["dead-letters", "discard"], "10001 deleted\n", "dead_letters");
}
