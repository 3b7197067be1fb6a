-- Called by: scheduled::cancel, after operator_lock.sql. Locks the selected scheduled events and returns their stored
-- sizes. If a relay is promoting one of them, the statement waits for it and omits that event.
-- $1 to $19 as in scheduled_list.sql.
-- Index: scheduled_pkey from $1 on, or scheduled_event_id. Locks: the selected rows, FOR UPDATE, in ID order.
SELECT s.id, s.event_id,
       coalesce(pg_column_size(s.payload), 0)::bigint + coalesce(pg_column_size(s.payload_bytes), 0)
       + coalesce(pg_column_size(s.headers), 0) AS bytes
  FROM {schema}.scheduled AS s
 WHERE s.id > $1
   AND {scheduled_matches}
   AND {in_route}
   AND ($19::bigint IS NULL OR s.due_at < timestamptz 'epoch' + $19 * interval '1 microsecond')
 ORDER BY s.id
 LIMIT $2
   FOR UPDATE
