-- Called by: Positions::revise. $1 the queue's schema. Returns a text that changes with every restart, failover and
-- restore. Release 0.1.5 stores the same text.
-- Index: catalogs only. Locks: none.
SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), d.oid, t.oid)
  FROM pg_database AS d, (SELECT format('%I.positions', $1::text)::regclass::oid) AS t (oid)
 WHERE datname = current_database()
