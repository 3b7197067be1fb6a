-- Called by: Inbox::accept, if inbox_accept.sql has inserted nothing. As a statement of its own, it sees the row for
-- which that one has waited. $1 consumer, $2 event ID.
-- Index: the primary key. Locks: AccessShareLock.
SELECT fingerprint, (extract(epoch FROM processed_at) * 1000000)::bigint AS recorded_at
  FROM {schema}.processed_events
 WHERE consumer = $1 AND event_id = $2
