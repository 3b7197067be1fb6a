-- Called by: LocalQueue::store_at, for a batch with nothing to queue. $1 as in queue_lock.sql, $2 to $6 as in
-- positions_advance.sql. Returns 0, or NULL if that has refused the batch.
-- Index: positions_pkey. Locks: that of queue_lock.sql, then the changed rows.
WITH locked AS MATERIALIZED ({lock}), {advance}
SELECT CASE WHEN NOT EXISTS (SELECT FROM behind) THEN 0::bigint END
