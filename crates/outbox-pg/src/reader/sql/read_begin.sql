-- Called by: Lane::read and Lane::sweep. One snapshot for all statements until COMMIT, told by the last of them.
-- The settings keep a plan from being right only for an empty or unanalysed table: with a million rows pending a
-- bitmap scan and sort costs half a second a batch where the index scan costs a fraction of a millisecond. They are
-- local to the transaction, so a pooler hands on a clean session. The time-outs let the server end what a relay that
-- vanished has left: a snapshot that holds vacuum back.
-- A pooler may have led the connection to a replica since: what that shows is old.
-- Locks: AccessShareLock, before the snapshot. A table that an ALTER writes anew is empty in a snapshot from before its
-- commit, and a read that had waited for it would pass all events.
BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL enable_sort = off;
SET LOCAL enable_hashjoin = off;
SET LOCAL enable_nestloop = off;
SET LOCAL enable_mergejoin = on;
SET LOCAL enable_material = off;
SET LOCAL jit = off;
SET LOCAL bytea_output = hex;
SET LOCAL extra_float_digits = 1;
SET LOCAL lock_timeout = 0;
SET LOCAL statement_timeout = '20s';
SET LOCAL idle_in_transaction_session_timeout = '20s';
LOCK TABLE {schema}.events, {schema}.retries IN ACCESS SHARE MODE;
SELECT pg_current_snapshot()::text, pg_is_in_recovery()
