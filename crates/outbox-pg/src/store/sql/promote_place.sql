-- Called by: Store::promote, after a single event was rejected. Returns that event's due time and ID, so that the next
-- batch can skip it. It is the first due event after due time {from} and ID {after}. The whole transaction is one
-- simple-query message.
-- Index: scheduled_due_at. Locks: AccessShareLock.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL statement_timeout = '5s';
SELECT due_at::text AS due_at_text, id
  FROM {schema}.scheduled
 WHERE (due_at, id) > ({from}, {after}) AND due_at <= now()
 ORDER BY due_at, id
 LIMIT 1;
COMMIT
