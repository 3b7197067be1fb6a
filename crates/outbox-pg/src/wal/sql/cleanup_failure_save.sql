-- Called by: Target::save_failure. Stores the error $2 in the oldest record of table $1, where other processes can read
-- it. The next successful clean-up deletes that record.
-- Index: capture_copied_pkey. Locks: that record.
UPDATE {schema}.capture_copied SET failure = $2
 WHERE source = $1::oid AND failure IS DISTINCT FROM $2
   AND (copied_at, id) = (SELECT copied_at, id FROM {schema}.capture_copied WHERE source = $1::oid
                           ORDER BY copied_at, id LIMIT 1)
