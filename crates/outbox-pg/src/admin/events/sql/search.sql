-- Called by: events::search, once per chunk. Returns the matching events in the chunk, newest first. {source} is one of
-- the from_*.sql files, which share one column list and return the positions from $19 (inclusive) to $1 (exclusive).
-- $2 maximum rows, $3 to $18 the selector, $20 state, $21 to $24 as in from_history.sql.
-- Index: see the from_*.sql file. Locks: AccessShareLock.
SELECT position, state, id, event_id, aggregate_type, aggregate_id, event_type, bucket, attempts, kind, error,
       CASE WHEN isfinite(created_at) THEN (extract(epoch FROM created_at) * 1000000)::bigint END AS created_at,
       CASE WHEN isfinite(changed_at) THEN (extract(epoch FROM changed_at) * 1000000)::bigint END AS changed_at,
       CASE WHEN isfinite(due_at) THEN (extract(epoch FROM due_at) * 1000000)::bigint END AS due_at
  FROM (SELECT position, state, id, event_id, aggregate_type, aggregate_id, event_type, bucket, attempts, kind, error,
               created_at, changed_at, due_at
          FROM ({source}) AS source
         WHERE {source_matches}
           AND {in_route}
           AND ($20::text IS NULL OR state = $20)
         ORDER BY {order}
         FETCH FIRST ($2::bigint) ROWS {ties}) AS page
 ORDER BY {order}
