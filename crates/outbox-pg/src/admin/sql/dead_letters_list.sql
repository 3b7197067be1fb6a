-- Called by: dead_letters::list. Lists dead letters without their payloads. WITH TIES includes all rows that share the
-- last ID, so that the next page misses none.
-- $1 start ID (exclusive), $2 maximum rows, $3 event IDs, $4 aggregate type, $5 aggregate ID, $6 event type, $7 error
-- kind, $8 since and $9 before in microseconds, $10 exact error text. A NULL filter matches everything.
-- $11 regular expression for the error, $12 event ID suffix, $13 to $18 the route filter (see in_route.sql).
-- Index: dead_letters_pkey from $1 on, or dead_letters_event_id. Locks: AccessShareLock.
SELECT d.id, d.event_id, d.aggregate_type, d.aggregate_id, d.event_type, d.attempts, d.reason_kind, d.reason,
       CASE WHEN isfinite(d.died_at)
            THEN greatest((extract(epoch FROM clock_timestamp() - d.died_at) * 1000000)::bigint, 0) ELSE 0 END
  FROM {schema}.dead_letters AS d
 WHERE d.id > $1
   AND ($3::uuid[] IS NULL OR d.event_id = ANY ($3::uuid[]))
   AND ($4::text IS NULL OR d.aggregate_type = $4)
   AND ($5::text IS NULL OR d.aggregate_id = $5)
   AND ($6::text IS NULL OR d.event_type = $6)
   AND ($7::text IS NULL OR d.reason_kind = $7)
   AND ($8::bigint IS NULL OR d.died_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR d.died_at < timestamptz 'epoch' + $9 * interval '1 microsecond')
   AND ($10::text IS NULL OR d.reason = $10)
   AND ($11::text IS NULL OR d.reason ~ $11)
   AND ($12::text IS NULL OR right(d.event_id::text, length($12)) = $12)
   AND {in_route}
 ORDER BY d.id
 FETCH FIRST ($2::bigint) ROWS WITH TIES
