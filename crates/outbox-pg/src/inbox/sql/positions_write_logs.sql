-- Called by: Positions::revise, after positions_write.sql. $1 names, and their $2 partitions and $3 logs.
-- Index: none; the table has a row per partition. Locks: those rows.
UPDATE {schema}.positions AS p SET log = m.log
  FROM unnest($1::text[], $2::text[], $3::text[]) AS m (name, partition, log)
 WHERE p.subscription = m.name AND p.partition = m.partition AND p.log IS DISTINCT FROM m.log
