-- Called by: LocalQueue::count. Counts the events up to $1, except those that wait behind a blocked event. $2 is the
-- floor, below which only blocked events count. At most $3 more rows than $1 are read. Returns the count and the next floor.
-- Index: events_pkey, from the newest row, because the deleted rows are at the other end. retries is scanned; it has rows
-- only for failed events. Locks: AccessShareLock.
-- The subqueries hide the range from the planner. It knows that all live rows are in it, and would scan the table. The
-- blocked aggregates are the keys of one jsonb value, because a join could be planned for an empty table of retries.
WITH blocked AS MATERIALIZED (
  SELECT count(*) AS events, coalesce(jsonb_object_agg(aggregate, true), '{}') AS aggregates
    FROM (SELECT hashtextextended(r.aggregate_id, hashtextextended(r.aggregate_type, 0))::text AS aggregate
            FROM {schema}.retries AS r
           WHERE r.blocked AND r.event_id = (SELECT e.event_id FROM {schema}.events AS e WHERE e.id = r.id)
           LIMIT $1) AS heads
), newest AS MATERIALIZED (
  SELECT coalesce(pg_sequence_last_value(tableoid), last_value - 1) AS id FROM {schema}.events_id_seq
), counted AS (
  SELECT id
    FROM (SELECT id, aggregate_type, aggregate_id FROM {schema}.events
           -- A restore can set the sequence back, so that new rows are below the floor.
           WHERE id BETWEEN (SELECT CASE WHEN id >= $2 THEN $2 ELSE 0 END FROM newest) AND (SELECT 9223372036854775807)
           ORDER BY id DESC LIMIT $1 + $3) AS scanned
   WHERE (SELECT events FROM blocked) = 0
      OR NOT (SELECT aggregates FROM blocked) ? hashtextextended(aggregate_id, hashtextextended(aggregate_type, 0))::text
   LIMIT $1 - (SELECT events FROM blocked)
)
SELECT count(*) + (SELECT events FROM blocked), coalesce(min(id), (SELECT id FROM newest)) FROM counted AS capped
