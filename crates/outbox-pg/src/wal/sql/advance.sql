-- Called by: Writer::copy, as the WITH clause before insert.sql. Moves the stored position from ($11, $12) to ($13,
-- $14), provided that WAL sender $15 holds the slot on the server started at $16, and that the message prefix is still
-- $17. Otherwise it returns no row, and nothing is inserted.
-- A free slot is accepted too while that sender is still connected. A sender that fails to decode a row releases the
-- slot, and the events that it sent before the failure must still be stored.
-- Index: capture_position_pkey. Locks: the capture_position row.
WITH permit AS (
  UPDATE {schema}.capture_position AS p SET lsn = $13::pg_lsn, done = $14
   WHERE p.lsn = $11::pg_lsn AND p.done = $12 AND p.state = 'on' AND p.prefix IS NOT DISTINCT FROM $17
     AND EXISTS (SELECT FROM pg_get_replication_slots() AS s
                  WHERE s.slot_name::text = p.slot
                    AND coalesce(s.active_pid, (SELECT a.pid FROM pg_stat_get_activity($15) AS a)) = $15)
     AND (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint = $16
  RETURNING true
),
