-- Called by: Store::promote, repeatedly while events are due. Moves up to {most} due events, or 16 MiB of stored data,
-- from scheduled to events, starting after due time {from} and ID {after}. Returns the count and, if either
-- limit was reached, the due time from which the next batch starts.
--
-- An event stays while an earlier one of its aggregate does. `skipped` has the aggregates of the rows up to the start,
-- if that is a refused event; unnest makes the planner hash them however many they are. `passed` has the rows that the
-- batch has passed over, because another transaction is cancelling or changing them. Waiting for those would delay all
-- other events. It reads the last due time separately, because a row comparison does not end an index scan within it.
-- With = instead of ANY, the planner could choose scheduled_pkey for that.
--
-- It starts earlier if an unseen event is due earlier, and from the beginning if over 100,000 row IDs are unseen.
-- promote_unseen.rs explains that, its placeholders and the other columns. OFFSET 0 and enable_sort keep that search on
-- scheduled_pkey. Even an empty batch takes a transaction ID, so that the next snapshot lists all older transactions.
--
-- The whole transaction is one simple-query message, so a frozen relay cannot keep it open. Only the holder of the
-- advisory lock promotes; other relays find no rows. The lock is held until the commit is visible, so the next holder
-- finds only events that are due later or were committed since, and new IDs follow that order. The lock key is derived
-- from the table's row type, because a table name in a string literal would need a second level of quoting.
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
), skipped AS MATERIALIZED (
  SELECT hashtextextended(aggregate_id, hashtext(aggregate_type)) AS aggregate
    FROM {schema}.scheduled
   WHERE {after} > 0 AND (due_at, id) <= ({from}, {after})
), due AS MATERIALIZED (
  SELECT ctid AS place, id, due_at, aggregate_type, aggregate_id,
         coalesce(pg_column_size(payload), 0)::bigint + coalesce(pg_column_size(payload_bytes), 0)
         + coalesce(pg_column_size(headers), 0) AS bytes
    FROM {schema}.scheduled
   WHERE (due_at, id) > ((SELECT start_at FROM start), {after}) AND due_at <= now()
     AND hashtextextended(aggregate_id, hashtext(aggregate_type)) NOT IN (SELECT unnest(ARRAY(TABLE skipped)))
     AND (SELECT pg_try_advisory_xact_lock(
                   hashtextextended('outbox scheduled', pg_typeof(NULL::{schema}.scheduled)::oid::bigint)))
   ORDER BY due_at, id
   LIMIT {most}
     FOR UPDATE SKIP LOCKED
), last AS MATERIALIZED (
  SELECT due_at, max(id) AS id FROM due WHERE due_at = (SELECT max(due_at) FROM due) GROUP BY due_at
), passed AS MATERIALIZED (
  SELECT id, due_at, aggregate_type, aggregate_id
    FROM (SELECT ctid AS place, id, due_at, aggregate_type, aggregate_id FROM {schema}.scheduled
           WHERE (due_at, id) > ((SELECT start_at FROM start), {after}) AND due_at < (SELECT due_at FROM last)
          UNION ALL
          (SELECT ctid, id, due_at, aggregate_type, aggregate_id FROM {schema}.scheduled
           WHERE due_at = ANY (ARRAY(SELECT due_at FROM last)) AND id <= (SELECT id FROM last)
           ORDER BY due_at, id)) AS covered
   WHERE (place, id) NOT IN (SELECT place, id FROM due)
     AND hashtextextended(aggregate_id, hashtext(aggregate_type)) NOT IN (SELECT unnest(ARRAY(TABLE skipped)))
), page AS (
  SELECT place, id
    FROM (SELECT place, id, sum(bytes) OVER (ORDER BY due_at, id ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
            FROM due
           WHERE NOT EXISTS (SELECT FROM passed
                              WHERE (passed.aggregate_type, passed.aggregate_id) = (due.aggregate_type, due.aggregate_id)
                                AND (passed.due_at, passed.id) <= (due.due_at, due.id))) AS sized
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
       CASE WHEN count(*) = {most} OR count(*) > 0 AND count(*) < (SELECT count(*) FROM due)
            THEN least(max(created_at), (SELECT min(due_at) FROM passed))::text END AS last_due_at,
       EXISTS (SELECT FROM passed) AS has_passed,
       (SELECT start_at < least({from}, now() - interval '1 minute') FROM start) AS is_long_overdue,
       (SELECT started FROM server) AS server,
       (SELECT last_id FROM unseen) AS last_id,
       ARRAY(SELECT xid::text::bigint FROM pg_snapshot_xip(pg_current_snapshot()) AS xid) AS running,
       pg_current_xact_id()::text
  FROM promoted;
COMMIT
