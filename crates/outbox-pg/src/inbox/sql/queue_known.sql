-- Called by: LocalQueue::known, after queue_lock.sql. $1 the consumer, $2 event IDs. Returns those that the inbox has,
-- each with its aggregate ID and type if $3 is set and the event is still queued.
-- Index: the inbox's primary key, once per ID whatever the statistics say. The queue has no index on event_id, so it is
-- scanned, but only if an ID is known. Locks: AccessShareLock.
WITH known AS MATERIALIZED (
  SELECT n.event_id
    FROM unnest($2::uuid[]) AS n (event_id),
         LATERAL (SELECT FROM {inbox}.processed_events AS p WHERE p.consumer = $1 AND p.event_id = n.event_id LIMIT 1) AS hit
), queued AS MATERIALIZED (
  SELECT event_id, aggregate_id, event_type FROM {schema}.events
   WHERE $3 AND EXISTS (SELECT FROM known) AND event_id = ANY ($2::uuid[])
)
SELECT event_id, aggregate_id, event_type FROM known LEFT JOIN queued USING (event_id)
