-- Called by: retries::retry_now. Locks the selected retry rows. Sizes are zero because no payload is moved.
-- $1 to $18 as in blocked_list.sql.
-- Index: retries_pkey from $1 on, events_pkey. Locks: rows of retries, FOR UPDATE, in ID order.
SELECT r.id, r.event_id, 0::bigint
  FROM {schema}.retries AS r
 CROSS JOIN LATERAL (SELECT event_type FROM {schema}.events WHERE id = r.id AND event_id = r.event_id OFFSET 0) AS e
 WHERE NOT r.blocked AND r.id > $1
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
   AND {in_route}
 ORDER BY r.id
 LIMIT $2
   FOR UPDATE OF r
