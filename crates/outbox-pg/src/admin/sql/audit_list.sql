-- Called by: audit::list. Lists up to $2 audit records with IDs below $1, newest first.
-- Index: audit_pkey. Locks: AccessShareLock.
SELECT id, CASE WHEN isfinite(done_at) THEN (extract(epoch FROM done_at) * 1000000)::bigint ELSE 0 END AS done_at,
       who, os_user, action, filter::text, greatest(affected, 0) AS affected, reason
  FROM {schema}.audit
 WHERE id < $1
 ORDER BY id DESC
 LIMIT $2
