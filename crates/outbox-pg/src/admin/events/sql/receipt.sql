-- Called by: events::receipt. Returns when event $2 was recorded under any of the names in $1, in microseconds, or null.
-- Index: the inbox's primary key. Locks: AccessShareLock.
SELECT min((extract(epoch FROM processed_at) * 1000000)::bigint)
  FROM {schema}.processed_events
 WHERE consumer = ANY ($1::text[]) AND event_id = $2
