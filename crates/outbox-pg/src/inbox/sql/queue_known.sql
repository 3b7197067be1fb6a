-- Called by: LocalQueue::known, after queue_lock.sql. $1 the consumer, $2 event IDs. Returns those that the inbox has.
-- If $3 is set, an entry without a fingerprint has the aggregate ID and type of its event, while that is queued.
-- Index: the inbox's primary key, once per ID whatever the statistics say. The queue has no index on event_id, so it is
-- scanned, but only for such an entry. Locks: AccessShareLock.
WITH known AS MATERIALIZED (
  SELECT n.event_id, hit.fingerprint, (extract(epoch FROM hit.processed_at) * 1000000)::bigint AS recorded_at
    FROM unnest($2::uuid[]) AS n (event_id),
         LATERAL (SELECT fingerprint, processed_at FROM {inbox}.processed_events AS p
                   WHERE p.consumer = $1 AND p.event_id = n.event_id LIMIT 1) AS hit
), queued AS MATERIALIZED (
  SELECT event_id, aggregate_id, event_type FROM {schema}.events
   WHERE $3 AND EXISTS (SELECT FROM known WHERE fingerprint IS NULL)
     AND event_id IN (SELECT event_id FROM known WHERE fingerprint IS NULL)
)
SELECT event_id, fingerprint, recorded_at, aggregate_id, event_type FROM known LEFT JOIN queued USING (event_id)
