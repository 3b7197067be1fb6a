-- Called by: Writer::copy, followed by insert.sql. Moves the position from ($11, $12) to ($13, $14), provided that WAL
-- sender $15 holds the slot on the server started at $16, and that the message prefix is still $17.
-- Index: capture_position_pkey. Locks: the position row.
WITH permit AS (
  UPDATE {schema}.capture_position AS p SET lsn = $13::pg_lsn, done = $14
   WHERE p.lsn = $11::pg_lsn AND p.done = $12 AND p.state = 'on' AND p.prefix IS NOT DISTINCT FROM $17
     AND p.slot = (SELECT s.slot_name::text FROM pg_get_replication_slots() AS s WHERE s.active_pid = $15)
     AND (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint = $16
  RETURNING true
),
