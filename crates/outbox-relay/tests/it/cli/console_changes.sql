-- Events for console_changes.cjs: six in each state, each of its own aggregate. Only `stray` events have no route.
UPDATE outbox.config_in_force
   SET routes = '[{"name": "orders", "match": {"aggregate_type": ["dead", "published", "retrying", "blocked"]}},
                  {"name": "other", "match": {"aggregate_type": ["other"]}}]';

INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
SELECT kind, n, 'placed', '{}' FROM unnest('{stray, retrying, blocked}'::text[]) AS kind, generate_series(1, 6) AS n;

INSERT INTO outbox.retries
SELECT id, event_id, bucket, aggregate_type, aggregate_id, 1, 0, now() + interval '1 day', aggregate_type = 'blocked',
       'rejected', 'refused'
  FROM outbox.events WHERE aggregate_type <> 'stray';

INSERT INTO outbox.dead_letters
SELECT 100 + n, gen_random_uuid(), 'dead', n, 'placed', '{}', NULL, NULL, NULL, now(), 1, 'failed', 'refused'
  FROM generate_series(1, 6) AS n;

INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts)
SELECT 200 + n, gen_random_uuid(), 'published', n, 'placed', '{}', now(), 1 FROM generate_series(1, 6) AS n;

INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
SELECT 'scheduled', n, 'placed', '{}', now() + interval '1 day' FROM generate_series(1, 6) AS n
