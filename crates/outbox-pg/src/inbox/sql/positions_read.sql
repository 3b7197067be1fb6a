-- Called by: Positions::record_gaps, after queue_lock.sql. Returns each partition of subscription $1, with its position
-- and the end of its last gap.
-- Index: positions_pkey. Locks: none.
SELECT partition, array_to_string(stored_until, '-'), array_to_string(gap_until, '-')
  FROM {schema}.positions WHERE subscription_id = $1
