-- Called by: blocked::list. Lists blocked events with their attempts and last error.
-- $1 start ID (exclusive), $2 maximum rows, $3 event IDs, $4 aggregate type, $5 aggregate ID, $6 event type, $7 error
-- kind, $8 since and $9 before in microseconds, $10 exact error text. A NULL filter matches everything.
-- $11 regular expression for the error, $12 event ID suffix, $13 to $18 the route filter (see in_route.sql).
-- Index: retries_pkey from $1 on. Locks: AccessShareLock.
SELECT r.id, r.event_id, r.aggregate_type, r.aggregate_id, e.event_type, r.attempts, r.crashes,
       coalesce(r.last_error_kind, ''), coalesce(r.last_error, ''),
       CASE WHEN isfinite(r.updated_at)
            THEN greatest((extract(epoch FROM clock_timestamp() - r.updated_at) * 1000000)::bigint, 0) ELSE 0 END
  FROM {schema}.retries AS r JOIN {schema}.events AS e ON e.id = r.id AND e.event_id = r.event_id
 WHERE r.blocked AND r.id > $1
   AND ($3::uuid[] IS NULL OR r.event_id = ANY ($3::uuid[]))
   AND ($4::text IS NULL OR r.aggregate_type = $4)
   AND ($5::text IS NULL OR r.aggregate_id = $5)
   AND ($6::text IS NULL OR e.event_type = $6)
   AND ($7::text IS NULL OR r.last_error_kind = $7)
   AND ($8::bigint IS NULL OR r.updated_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR r.updated_at < timestamptz 'epoch' + $9 * interval '1 microsecond')
   AND ($10::text IS NULL OR r.last_error = $10)
   AND ($11::text IS NULL OR r.last_error ~ $11)
   AND ($12::text IS NULL OR right(r.event_id::text, length($12)) = $12)
   AND ($13::text[] IS NULL OR EXISTS (SELECT FROM {schema}.events AS typed WHERE typed.id = r.id AND {in_route}))
 ORDER BY r.id
 LIMIT $2
