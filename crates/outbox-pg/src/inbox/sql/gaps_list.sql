-- Called by: Positions::gaps. Returns the gaps that are not acknowledged, the oldest first.
-- Index: none; the table has a row per partition. Locks: none.
SELECT subscription, partition, array_to_string(gap_from, '-'), array_to_string(gap_until, '-'), gap_is_certain,
       (extract(epoch FROM gap_found_at) * 1000000)::bigint
  FROM {schema}.positions WHERE gap_from IS NOT NULL
 ORDER BY gap_found_at, subscription, partition
