-- Called by: Positions::revise, after positions_write.sql, if the table has the column. $1 the subscription, $2
-- partitions, $3 the identities of their logs.
-- Index: positions_pkey. Locks: those rows.
UPDATE {schema}.positions AS p SET log = m.log
  FROM unnest($2::text[], $3::text[]) AS m (partition, log)
 WHERE p.subscription_id = $1 AND p.partition = m.partition AND p.log IS DISTINCT FROM m.log
