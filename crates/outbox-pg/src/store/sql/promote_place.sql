-- Called by: Store::promote, when an event was refused. The place of the first one that is due behind {from} and {after}, which
-- is that one: the next move begins behind it. One message, a transaction of its own.
-- Index: scheduled_due_at. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL statement_timeout = '5s';
SELECT due_at::text, id
  FROM {schema}.scheduled
 WHERE (due_at, id) > ({from}, {after}) AND due_at <= now()
 ORDER BY due_at, id
 LIMIT 1;
COMMIT
