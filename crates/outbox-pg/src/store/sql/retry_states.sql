-- Called by: Store::retry_states. $1 ids, $2 event ids. One row for each, in their order.
-- Index: events_pkey, retries_pkey. Locks: AccessShareLock.
-- OFFSET 0 keeps each search one by its id. As a join it may go along the whole index for each row, where the statistics say
-- that the table is empty: 15 s over 200 000 deleted rows.
SELECT e.id IS NOT NULL AS there, r.attempts, r.crashes, r.blocked,
       CASE WHEN r.id IS NOT NULL
            THEN (extract(epoch FROM r.next_attempt_at) - extract(epoch FROM clock_timestamp()))::float8 END AS due_in
  FROM unnest($1::bigint[], $2::uuid[]) WITH ORDINALITY AS w (id, event_id, place)
  LEFT JOIN LATERAL (SELECT id FROM {schema}.events WHERE id = w.id AND event_id = w.event_id OFFSET 0) AS e ON true
  LEFT JOIN LATERAL (SELECT id, attempts, crashes, blocked, next_attempt_at
                       FROM {schema}.retries WHERE id = w.id AND event_id = w.event_id OFFSET 0) AS r ON true
 ORDER BY w.place
