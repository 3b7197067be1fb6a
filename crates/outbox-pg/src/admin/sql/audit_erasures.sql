-- Called by: audit::erasures_since. Lists the erasures from $1 on, in microseconds, oldest first. An erasure writes a
-- record for each table and pass, which are added up.
-- Index: none; audit is scanned. Locks: AccessShareLock.
SELECT max(id) AS id, (extract(epoch FROM max(done_at)) * 1000000)::bigint AS done_at,
       who, os_user, action, filter::text, greatest(sum(affected), 0)::bigint AS affected, reason
  FROM {schema}.audit
 WHERE action = 'events erase' AND done_at >= timestamptz 'epoch' + $1::bigint * interval '1 microsecond'
 GROUP BY who, os_user, action, filter::text, reason
 ORDER BY 1
