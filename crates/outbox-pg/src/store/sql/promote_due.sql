-- Called by: Store::promote, each time. Whether a scheduled event is due. One message, a transaction of its own.
-- Index: scheduled_due_at; the first entry that is due ends it, so what is due later costs nothing. The settings keep the
-- plan so whatever the statistics say. now() is the arrival of the message; the clock itself could not be looked up in an
-- index.
-- Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL statement_timeout = '5s';
SELECT EXISTS (SELECT FROM {schema}.scheduled WHERE due_at <= now());
COMMIT
