-- Called by: Positions::revise, after queue_lock.sql. $1 the ID for a new name, $2 partitions, and their $3 names,
-- $4 positions, $5 servers, $6 bounds and $7 logs.
-- Index: positions_pkey. Locks: those rows.
INSERT INTO {schema}.positions (subscription_id, partition, subscription, stored_until, server, missing_until, log)
SELECT coalesce((SELECT subscription_id FROM {schema}.positions WHERE subscription = m.name LIMIT 1), $1),
       partition, name, stored::numeric[], server, missing::numeric[], log
  FROM unnest($2::text[], $3::text[], $4::text[], $5::text[], $6::text[], $7::text[])
       AS m (partition, name, stored, server, missing, log)
    ON CONFLICT (subscription_id, partition) DO UPDATE
   SET stored_until = excluded.stored_until, server = excluded.server, missing_until = excluded.missing_until,
       log = excluded.log, strict_until = NULL, seen_at = now()
