-- Called by: verify::history_start. Returns the time from which the history is complete, in microseconds: 0 if it has
-- the outbox's first event, and NULL if it is empty. A replay takes older events out, and puts them back as new ones.
-- Those count only from $1, the start of the oldest partition, because their neighbours may have expired.
-- So does a repair, whose audit record has a time from which the history was complete. It may hold the first event.
-- Index: the partitions' primary keys; audit is scanned. Locks: AccessShareLock.
SELECT (extract(epoch FROM min(CASE WHEN id = 1 THEN 'epoch' ELSE at END)) * 1000000)::bigint
  FROM ((SELECT id, published_at FROM {schema}.history ORDER BY id LIMIT 1)
         UNION ALL
        SELECT first_id, created_at FROM {schema}.replay_order
         WHERE created_at >= timestamptz 'epoch' + $1::bigint * interval '1 microsecond'
         UNION ALL
        SELECT (SELECT id FROM {schema}.events WHERE id = 1),
               greatest((filter->>'since')::timestamptz, timestamptz 'epoch' + $1::bigint * interval '1 microsecond')
          FROM {schema}.audit WHERE action = 'replay --repair') AS oldest (id, at)
