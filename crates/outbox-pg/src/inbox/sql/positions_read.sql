-- Called by: Positions::revise, after queue_lock.sql. Returns every position.
-- Index: none; the table has a row per partition. Locks: none.
SELECT subscription, partition, array_to_string(stored_until, '-') AS stored_until, log, server,
       array_to_string(missing_until, '-') AS missing_until
  FROM {schema}.positions
