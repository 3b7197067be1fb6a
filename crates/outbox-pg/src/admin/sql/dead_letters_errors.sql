-- Called by: dead_letters::patterns. Counts dead letters by error, in no particular order.
-- $1 maximum dead letters to count, $3 to $18 as in dead_letters_list.sql.
-- Index: none, or dead_letters_event_id. Locks: AccessShareLock.
SELECT reason_kind, reason, count(*),
       CASE WHEN isfinite(max(died_at)) THEN (extract(epoch FROM max(died_at)) * 1000000)::bigint ELSE 0 END
  FROM (SELECT d.reason_kind, d.reason, d.died_at
          FROM {schema}.dead_letters AS d
         WHERE ($3::uuid[] IS NULL OR d.event_id = ANY ($3::uuid[]))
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
         LIMIT $1) AS matching
 GROUP BY reason_kind, reason
