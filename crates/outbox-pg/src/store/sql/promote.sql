-- Called by: Store::promote, repeatedly while events are due. Moves up to {most} due events, or 16 MiB of stored data,
-- from scheduled to events, starting after due time {from} and ID {after}. Returns the count and, if either
-- limit was reached, the last due time, from which the next batch starts.
--
-- It starts earlier if an unseen event is due earlier, and from the beginning if over 100,000 row IDs are unseen.
-- promote_unseen.rs explains that, its placeholders and the other columns. OFFSET 0 and enable_sort keep that search on
-- scheduled_pkey. Even an empty batch takes a transaction ID, so that the next snapshot lists all older transactions.
--
-- The whole transaction is one simple-query message, so a frozen relay cannot keep it open. Only the holder of the
-- advisory lock promotes; other relays find no rows. The lock is held until the commit is visible, so the next holder
-- finds only events that are due later or were committed since, and new IDs follow that order. The lock key is derived
-- from the table's row type, because a table name in a string literal would need a second level of quoting. Rows that a
-- cancelling transaction has locked are skipped, because waiting for them would delay all other events.
-- outbox.keep_row_ids exempts the events from order at commit.
--
-- Index: scheduled_pkey and scheduled_due_at. Rows are deleted by ctid: for IDs, the planner reads all of the latter if
-- it knows of no live rows. The ID is checked too, because each partition of a table has the same ctids. A row that was
-- updated since the statement began waits for the next call, like a locked one.
-- Locks: a transaction-level advisory lock; rows of scheduled, FOR UPDATE SKIP LOCKED; RowExclusiveLock on events.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL enable_sort = off;
SET LOCAL jit = off;
SET LOCAL outbox.keep_row_ids = on;
SET LOCAL lock_timeout = {lock_ms};
SET LOCAL statement_timeout = '15s';
WITH server AS MATERIALIZED (
  SELECT (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint AS started
), unseen AS MATERIALIZED (
  SELECT floor, (SELECT id FROM {schema}.scheduled WHERE id > floor ORDER BY id DESC LIMIT 1) AS last_id
    FROM (SELECT CASE WHEN (SELECT started FROM server) <> {server} THEN 0
                      ELSE least({floor}, min(xid_floor)) END AS floor
            FROM unnest(ARRAY[{xids}]::bigint[], ARRAY[{xid_floors}]::bigint[]) AS running (xid, xid_floor)
           WHERE pg_visible_in_snapshot(xid::text::xid8, pg_current_snapshot())) AS lowest
), start AS MATERIALIZED (
  SELECT CASE WHEN last_id - floor > 100000 THEN '-infinity'
              ELSE (SELECT least({from}, min(due_at))
                      FROM (SELECT due_at FROM {schema}.scheduled WHERE id > floor AND id <= last_id
                             ORDER BY id OFFSET 0) AS arrived)
         END AS start_at
    FROM unseen
), due AS MATERIALIZED (
  SELECT ctid AS place, id, due_at,
         coalesce(pg_column_size(payload), 0)::bigint + coalesce(pg_column_size(payload_bytes), 0)
         + coalesce(pg_column_size(headers), 0) AS bytes
    FROM {schema}.scheduled
   WHERE (due_at, id) > ((SELECT start_at FROM start), {after}) AND due_at <= now()
     AND (SELECT pg_try_advisory_xact_lock(
                   hashtextextended('outbox scheduled', pg_typeof(NULL::{schema}.scheduled)::oid::bigint)))
   ORDER BY due_at, id
   LIMIT {most}
     FOR UPDATE SKIP LOCKED
), page AS (
  SELECT place, id
    FROM (SELECT place, id, sum(bytes) OVER (ORDER BY due_at, id ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
            FROM due) AS sized
   WHERE bytes_before < 16777216
), moved AS (
  DELETE FROM {schema}.scheduled
   WHERE ctid = ANY (ARRAY(SELECT place FROM page)) AND ((ctid, id) IN (SELECT place, id FROM page)) IS TRUE
  RETURNING id, event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, due_at
), promoted AS (
  INSERT INTO {schema}.events
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)
  SELECT event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, due_at
    FROM moved
   ORDER BY due_at, id
  RETURNING created_at
)
SELECT count(*) AS events,
       CASE WHEN count(*) = {most} OR count(*) < (SELECT count(*) FROM due)
            THEN max(created_at)::text END AS last_due_at,
       (SELECT start_at < least({from}, now() - interval '1 minute') FROM start) AS is_long_overdue,
       (SELECT started FROM server) AS server,
       (SELECT last_id FROM unseen) AS last_id,
       ARRAY(SELECT xid::text::bigint FROM pg_snapshot_xip(pg_current_snapshot()) AS xid) AS running,
       pg_current_xact_id()::text
  FROM promoted;
COMMIT
