-- Gives the outbox in the search path one event in each state. The aggregate type is the schema's name, so a command
-- that reads another outbox prints another result.
DELETE FROM events;
DELETE FROM retries;
DELETE FROM dead_letters;
DELETE FROM scheduled;
DELETE FROM history;

-- `status` sorts tenants by their oldest event, so each schema gets another age.
INSERT INTO events (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at) OVERRIDING SYSTEM VALUE
SELECT n, lpad(n::text, 32, '0')::uuid, current_schema, n, 'placed', '{}',
       date '2020-01-01' + ascii(right(current_schema, 1))
  FROM generate_series(1, 3) AS n;
SELECT setval('events_id_seq', 10) FROM events_id_seq WHERE last_value < 10;

INSERT INTO retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts, next_attempt_at, blocked,
                     last_error_kind, last_error)
SELECT id, event_id, bucket, aggregate_type, aggregate_id, 1, '2999-01-01Z', id = 3, 'failed', 'refused'
  FROM events WHERE id > 1;

INSERT INTO dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts,
                          reason_kind, reason, died_at)
VALUES (4, lpad('4', 32, '0')::uuid, current_schema, '4', 'placed', '{}', '2020-01-01Z', 2, 'failed', current_schema,
        '2020-01-01Z');

INSERT INTO scheduled (id, event_id, aggregate_type, aggregate_id, event_type, payload, due_at) OVERRIDING SYSTEM VALUE
VALUES (5, lpad('5', 32, '0')::uuid, current_schema, '5', 'placed', '{}', '2999-01-01Z');
SELECT setval('scheduled_id_seq', 10);

INSERT INTO history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts, published_at)
VALUES (6, lpad('6', 32, '0')::uuid, current_schema, '6', 'placed', '{}', '2020-01-01Z', 0, '2020-01-01Z');

-- A Rust consumer would create and fill this table.
CREATE TABLE IF NOT EXISTS handled_types (aggregate_type text, event_type text, seen_at timestamptz);
TRUNCATE handled_types;
INSERT INTO handled_types VALUES ('order', 'placed', '2020-01-01Z');
