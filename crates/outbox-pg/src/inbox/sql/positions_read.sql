-- Called by: Positions::revise, after queue_lock.sql. Returns every position. Release 0.1.5 moves a row to a new server
-- with `strict_until` instead of a bound, so until then the row counts as another server's.
-- Index: none; the table has a row per partition. Locks: none.
SELECT subscription, partition, array_to_string(stored_until, '-') AS stored_until, to_jsonb(p) ->> 'log' AS log,
       CASE WHEN strict_until > now() THEN '' ELSE server END AS server,
       array_to_string(missing_until, '-') AS missing_until
  FROM {schema}.positions AS p
