-- Called by: Replicas::schema_owner and Replicas::claim_schema. $1 the schema of the local queue, $2 a consumer's
-- identity, $3 the seconds for which a claim lasts. Returns the name in the latest claim, unless any claim shares a
-- part of the identity.
-- Index: none; the table has two rows per recent replica. Locks: none.
WITH claims AS MATERIALIZED ( -- in other rows, `consumer` is not an array
  SELECT consumer::text[] AS identity, seen_at FROM {schema}.replicas
   WHERE subscription = 'schema:' || $1 AND seen_at >= now() - make_interval(secs => $3)
)
SELECT identity[1] FROM claims
 WHERE NOT EXISTS (SELECT FROM claims WHERE identity && $2::text[])
 ORDER BY seen_at DESC
 LIMIT 1
