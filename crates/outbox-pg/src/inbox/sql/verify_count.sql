-- Called by: Receipts::count. Counts the events that consumer $1 received from $2 until $3, in microseconds.
-- Index: processed_events_processed_at. Locks: AccessShareLock.
SELECT count(*) FROM {schema}.processed_events
 WHERE consumer = $1
   AND processed_at >= timestamptz 'epoch' + $2::bigint * interval '1 microsecond'
   AND processed_at < timestamptz 'epoch' + $3::bigint * interval '1 microsecond'
