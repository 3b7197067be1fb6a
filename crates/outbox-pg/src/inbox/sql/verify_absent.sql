-- Called by: Receipts::look_up. Returns the IDs in $4 that consumer $1 has not received, or NULL, and how many of the
-- others it received from $2 until $3, in microseconds. OFFSET keeps the planner from reading the whole inbox for each
-- page.
-- Index: the inbox's primary key. Locks: AccessShareLock.
SELECT array_agg(id) FILTER (WHERE processed_at IS NULL),
       count(*) FILTER (WHERE processed_at >= timestamptz 'epoch' + $2::bigint * interval '1 microsecond'
                          AND processed_at < timestamptz 'epoch' + $3::bigint * interval '1 microsecond')
  FROM unnest($4::uuid[]) AS id
  LEFT JOIN LATERAL (SELECT processed_at FROM {schema}.processed_events
                      WHERE consumer = $1 AND event_id = id OFFSET 0) AS receipt ON true
