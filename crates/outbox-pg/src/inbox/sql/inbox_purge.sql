-- Called by: Inbox::purge. Deletes one batch of expired entries. ARRAY(...) is evaluated exactly once, whereas a LIMIT
-- inside IN (...) could be re-evaluated for each row. The conditions are repeated, because each partition of a table has
-- the same ctids.
-- $1 retention in microseconds, $2 maximum rows, $3 a consumer, or null for all.
-- Index: processed_events_processed_at. Locks: the deleted rows, which consumers do not normally touch.
DELETE FROM {schema}.processed_events
 WHERE ctid = ANY (ARRAY(SELECT ctid FROM {schema}.processed_events
                          WHERE processed_at < now() - $1::bigint * interval '1 microsecond'
                            AND ($3::text IS NULL OR consumer = $3)
                          ORDER BY processed_at
                          LIMIT $2::bigint))
   AND (processed_at < now() - $1::bigint * interval '1 microsecond' AND ($3::text IS NULL OR consumer = $3)) IS TRUE
