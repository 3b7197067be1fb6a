-- Called by: Store::promote, when something is due, again and again. Moves up to {most} scheduled events, or 16 MiB of them as
-- they are stored, into events, those behind the one that was due at {from} and has the id {after}. Returns how many, and the
-- last one's time, with which the next move begins.
--
-- One message, a transaction of its own: the server goes on to its end by itself, so a relay that stands still has either not
-- asked yet, or holds nothing up. Who gets the advisory key moves events; for others none is due. The key is held until the
-- commit is visible, so whoever has it next finds only what is due later than all that was moved, or was committed since;
-- the new ids are in that order. It is named by the table's row type: a name in a literal would have to be quoted twice.
-- Rows that are locked, since a transaction is cancelling them, are passed by: waiting for them would hold up all others.
--
-- Index: scheduled_due_at, scheduled_pkey. Locks: an advisory key and the rows, FOR UPDATE; new rows of events.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL lock_timeout = 0;
SET LOCAL statement_timeout = '15s';
WITH due AS MATERIALIZED (
  SELECT id, due_at,
         coalesce(pg_column_size(payload), 0)::bigint + coalesce(pg_column_size(payload_bytes), 0)
         + coalesce(pg_column_size(headers), 0) AS bytes
    FROM {schema}.scheduled
   WHERE (due_at, id) > ({from}, {after}) AND due_at <= now()
     AND (SELECT pg_try_advisory_xact_lock(
                   hashtextextended('outbox scheduled', pg_typeof(NULL::{schema}.scheduled)::oid::bigint)))
   ORDER BY due_at, id
   LIMIT {most}
     FOR UPDATE SKIP LOCKED
), page AS (
  SELECT id, sum(bytes) OVER (ORDER BY due_at, id ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before FROM due
), moved AS (
  DELETE FROM {schema}.scheduled
   WHERE id = ANY (ARRAY(SELECT id FROM page WHERE bytes_before < 16777216))
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, due_at
), promoted AS (
  INSERT INTO {schema}.events
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)
  SELECT event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, due_at
    FROM moved
   ORDER BY due_at, id
  RETURNING created_at
)
SELECT count(*), max(created_at)::text FROM promoted;
COMMIT
