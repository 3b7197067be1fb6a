-- Caller: Inbox::purge. $1 retention in microseconds, $2 the most rows. Returns by its count how many went.
-- Index: processed_events_processed_at. Locks: the rows, which nobody else needs. The array is made once, whatever the
-- plan: LIMIT inside IN (...) may be run again for each row.
DELETE FROM {schema}.processed_events
 WHERE ctid = ANY (ARRAY(SELECT ctid FROM {schema}.processed_events
                          WHERE processed_at < now() - $1::bigint * interval '1 microsecond'
                          ORDER BY processed_at
                          LIMIT $2::bigint))
