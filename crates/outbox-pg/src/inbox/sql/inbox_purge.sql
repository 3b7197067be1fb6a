-- Called by: Inbox::purge. Deletes one batch of expired entries. ARRAY(...) is evaluated exactly once, whereas a LIMIT
-- inside IN (...) could be re-evaluated for each row. The conditions are repeated, because each partition of a table has
-- the same ctids.
-- $1 retention in microseconds, $2 maximum rows, $3 a consumer, or null for all but those in $4 and the relay's own.
-- $5 null, or the time at which the previous batch has ended, so that the entries which stay are read only once.
-- Returns the number of deleted entries, and the time of the latest.
-- Index: processed_events_processed_at. Locks: the deleted rows, which consumers do not normally touch.
WITH deleted AS (
  DELETE FROM {schema}.processed_events
   WHERE ctid = ANY (ARRAY(SELECT ctid FROM {schema}.processed_events
                            WHERE processed_at >= coalesce($5::text::timestamptz, '-infinity')
                              AND processed_at < now() - $1::bigint * interval '1 microsecond'
                              AND (consumer = $3::text OR $3 IS NULL AND consumer <> ALL ($4::text[]) AND consumer NOT LIKE 'source:%')
                            ORDER BY processed_at
                            LIMIT $2::bigint))
     AND (processed_at < now() - $1::bigint * interval '1 microsecond'
          AND (consumer = $3 OR $3 IS NULL AND consumer <> ALL ($4) AND consumer NOT LIKE 'source:%')) IS TRUE
  RETURNING processed_at
)
SELECT count(*), to_json(max(processed_at)) #>> '{}' FROM deleted
