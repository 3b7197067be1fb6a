-- Usage: psql "$DATABASE_URL" -f producer.sql
\set ON_ERROR_STOP on
BEGIN;
INSERT INTO orders (id, total_cents) VALUES (17, 4200);
INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
VALUES ('order', '17', 'order.placed', '{"order": 17, "customer": "Zoë"}', '{"tenant": "acme"}');
INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
VALUES ('order', '17', 'order.review', '{"order": 17}', now() + interval '7 days');

-- Bulk insert.
INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
SELECT 'order', n, 'order.imported', json_build_object('order', n) FROM generate_series(0, 19999) AS n ORDER BY n;

-- Recover from an invalid event.
SAVEPOINT event;
\set ON_ERROR_STOP off
INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '17', '', '{}');
\set ON_ERROR_STOP on
\echo refused: :LAST_ERROR_MESSAGE
ROLLBACK TO SAVEPOINT event;
COMMIT;

BEGIN;
INSERT INTO orders (id, total_cents) VALUES (18, 4200);
INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '18', 'order.placed', '{}');
ROLLBACK; -- discards the order and the event
\echo enqueued: order 17
