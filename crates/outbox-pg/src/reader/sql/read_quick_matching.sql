-- Called by: read_quick.sql, as {matching}. $10 to $15 are the patterns $6 to $11 of read_forward_matching.sql.
-- Index: none. Locks: none.
AND aggregate_type LIKE ANY ($10::text[]) AND event_type LIKE ANY ($11::text[])
AND NOT aggregate_type LIKE ANY ($12::text[]) AND NOT event_type LIKE ANY ($13::text[])
AND (SELECT true FROM unnest($14::text[], $15::text[]) AS p (a, e)
      WHERE o.aggregate_type LIKE p.a AND o.event_type LIKE p.e LIMIT 1) IS NULL
