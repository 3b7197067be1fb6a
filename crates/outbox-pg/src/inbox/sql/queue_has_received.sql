-- Called by: LocalQueue::has_received. $1 the consumer, $2 a number of seconds, or NULL for any time.
-- Index: the inbox's primary key or processed_events_processed_at. Locks: AccessShareLock.
SELECT EXISTS (SELECT FROM {schema}.processed_events
                WHERE consumer = $1 AND ($2::float8 IS NULL OR processed_at > now() - make_interval(secs => $2)))
