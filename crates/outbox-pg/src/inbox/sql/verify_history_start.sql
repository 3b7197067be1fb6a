-- Called by: verify::history_start. Returns the time from which the history is complete, in microseconds: 0 if it has
-- the outbox's first event, and NULL if it is empty. A replay takes older events out, and puts them back as new ones.
-- Those count only from $1, the start of the oldest partition, because their neighbours may have expired.
-- Index: the partitions' primary keys. Locks: AccessShareLock.
SELECT (extract(epoch FROM min(CASE WHEN id = 1 THEN 'epoch' ELSE at END)) * 1000000)::bigint
  FROM ((SELECT id, published_at FROM {schema}.history ORDER BY id LIMIT 1)
         UNION ALL
        SELECT first_id, created_at FROM {schema}.replay_order
         WHERE created_at >= timestamptz 'epoch' + $1::bigint * interval '1 microsecond') AS oldest (id, at)
