-- Called by: Target::delete_due. Deletes the oldest records of table $1 that are at least $2 seconds old, until they
-- hold $3 keys. Returns the number of keys, and as a JSON array those that consist of the columns $4. Other keys were
-- recorded under an earlier retention_key, which may not be unique, so their rows are kept.
-- Takes nothing unless capture is on and WAL sender $5 holds the slot on the server started at $6. The row lock keeps a
-- gap from being recorded before this transaction ends.
-- Index: capture_copied_pkey, capture_position_pkey. Locks: the capture_position row FOR SHARE, if a record is due.
WITH oldest AS (
  SELECT copied_at, id, key_count FROM {schema}.capture_copied
   WHERE source = $1::oid AND copied_at <= now() - make_interval(secs => $2)
   ORDER BY copied_at, id LIMIT $3
), due AS (
  SELECT copied_at, id
    FROM (SELECT copied_at, id, sum(key_count) OVER (ORDER BY copied_at, id) - key_count AS earlier FROM oldest) AS summed
   WHERE earlier < $3
), permit AS (
  SELECT FROM {schema}.capture_position AS p
   WHERE EXISTS (TABLE due) AND p.state = 'on' AND p.lsn = (SELECT max(lsn) FROM {schema}.capture_position)
     AND EXISTS (SELECT FROM pg_get_replication_slots() AS s WHERE s.slot_name::text = p.slot AND s.active_pid = $5)
     AND (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint = $6
     FOR SHARE OF p
), taken AS (
  DELETE FROM {schema}.capture_copied
   WHERE source = $1::oid AND copied_at <= (SELECT max(copied_at) FROM due) AND id = ANY (ARRAY(SELECT id FROM due))
     AND EXISTS (TABLE permit)
  RETURNING key_count, key_columns, keys
)
SELECT (SELECT coalesce(sum(key_count), 0) FROM taken) AS key_count,
       (SELECT json_agg(k.key)::text FROM taken AS t, json_array_elements(t.keys) AS k (key)
         WHERE t.key_columns @> $4 AND t.key_columns <@ $4) AS keys
