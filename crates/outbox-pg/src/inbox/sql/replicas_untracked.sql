-- Called by: LocalQueue::has_untracked_replica. $1 the consumer, $2 a subscription, $3 the schema of the local queue.
-- Returns whether a replica of 0.1.4, which stores no positions, has had the subscription within about an hour. Every
-- replica claims its subscription, but only later releases also claim the schema.
-- Index: none; the table has two rows per recent replica. Locks: none.
WITH schema_claims AS MATERIALIZED ( -- in other rows, `consumer` is not an array
  SELECT consumer::text[] AS identity FROM {schema}.replicas WHERE subscription = 'schema:' || $3
)
SELECT (SELECT count(*) FROM {schema}.replicas WHERE consumer = $1 AND subscription = $2)
       > (SELECT count(*) FROM schema_claims WHERE $2 = ANY (identity))
