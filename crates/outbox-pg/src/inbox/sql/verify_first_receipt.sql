-- Called by: Receipts::find. Returns the time of the oldest entry of consumer $1 in microseconds, or NULL.
-- Index: the inbox's primary key, processed_events_processed_at. Locks: AccessShareLock.
SELECT CASE WHEN EXISTS (SELECT FROM {schema}.processed_events WHERE consumer = $1) THEN
         (SELECT (extract(epoch FROM min(processed_at)) * 1000000)::bigint FROM {schema}.processed_events WHERE consumer = $1)
       END
