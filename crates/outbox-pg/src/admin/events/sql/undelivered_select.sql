-- Called by: events::discard and events::count_undelivered. Up to $2 events with ids above $1 and up to $19 that match
-- the selector in $3 to $18, with their stored sizes. Rows are not locked, because operators lack UPDATE on events.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT e.id, e.event_id,
       coalesce(pg_column_size(e.payload), 0)::bigint + coalesce(pg_column_size(e.payload_bytes), 0)
       + coalesce(pg_column_size(e.headers), 0)
  FROM {schema}.events AS e
 WHERE e.id > $1 AND e.id <= $19
   AND ($3::uuid[] IS NULL OR e.event_id = ANY ($3::uuid[]))
   AND ($4::text IS NULL OR e.aggregate_type = $4)
   AND ($5::text IS NULL OR e.aggregate_id = $5)
   AND ($6::text IS NULL OR e.event_type = $6)
   AND $7::text IS NULL AND $10::text IS NULL AND $11::text IS NULL
   AND ($12::text IS NULL OR right(e.event_id::text, length($12)) = $12)
   AND {in_route}
   AND ($8::bigint IS NULL OR e.created_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR e.created_at < timestamptz 'epoch' + $9 * interval '1 microsecond')
 ORDER BY e.id
 LIMIT $2
