-- Called by: blocked::followers. Counts the later events of each blocked event's aggregate, by event type. Every row
-- also has the number of events scanned, and one row with a NULL ID stands for those that follow no blocked event.
-- FULL JOIN rules out a nested loop, which stale statistics would choose.
-- $1 row IDs of the blocked events, $2 the lowest of them, $3 maximum rows to scan.
-- Index: events_pkey. Reads at most $3 live rows, and passes over the unvacuumed dead rows among them.
-- Locks: AccessShareLock.
WITH head AS MATERIALIZED (
  SELECT id, aggregate_type, aggregate_id FROM {schema}.events WHERE id = ANY ($1::bigint[])
), later AS MATERIALIZED (
  SELECT id, aggregate_type, aggregate_id, event_type FROM {schema}.events WHERE id > $2 ORDER BY id LIMIT $3
)
SELECT head.id, CASE WHEN head.id IS NOT NULL THEN later.event_type END AS event_type, count(later.id) AS events,
       (SELECT count(*) FROM later) AS scanned
  FROM head FULL JOIN later
    ON later.aggregate_type = head.aggregate_type AND later.aggregate_id = head.aggregate_id AND later.id > head.id
 GROUP BY 1, 2
