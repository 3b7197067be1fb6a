-- Called by: dead_letters::list. Lists dead letters without their payloads. WITH TIES includes all rows that share the
-- last ID, so that the next page misses none.
-- $1 start ID (exclusive), $2 maximum rows, $3 to $18 as in matches.sql and in_route.sql.
-- Index: dead_letters_pkey from $1 on, or dead_letters_event_id. Locks: AccessShareLock.
SELECT d.id, d.event_id, d.aggregate_type, d.aggregate_id, d.event_type, greatest(d.attempts, 0) AS attempts,
       d.reason_kind, d.reason,
       CASE WHEN isfinite(d.died_at)
            THEN greatest((extract(epoch FROM clock_timestamp() - d.died_at) * 1000000)::bigint, 0) ELSE 0 END AS since
  FROM {schema}.dead_letters AS d
 WHERE d.id > $1
   AND {dead_letter_matches}
   AND {in_route}
 ORDER BY d.id
 FETCH FIRST ($2::bigint) ROWS WITH TIES
