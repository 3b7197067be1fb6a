-- Called by: Positions::advance, after queue_lock.sql. Advances the positions over spans without events, or records
-- what is missing. Returns the positions from which to receive again. $1 the queue's schema, $2 to $6 as in
-- positions_advance.sql.
-- Index: positions_pkey. Locks: the changed rows.
WITH locked AS (SELECT), {advance}
UPDATE {schema}.positions AS p SET missing_until = greatest(p.missing_until, behind.first)
  FROM behind
 WHERE p.subscription_id = $2 AND p.partition = behind.partition
RETURNING p.partition, array_to_string(p.stored_until, '-')
