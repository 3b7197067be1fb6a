-- Called by: Replicas::claim, after queue_lock.sql on the inbox's schema. $1 the replica, $2 its consumer, $3 its
-- subscription, $4 the seconds for which a silent replica counts, $5 those after which its row is deleted. Returns
-- another consumer that has the subscription, and otherwise records the replica. The latest claim to an existing schema
-- is never deleted, because replicas_predecessors.sql reads it. An earlier one is kept until a later one has expired
-- too, because a consumer must receive from a new address before it can tell whether it has left the former behind.
-- Index: none; the table has two rows per recent replica. Locks: the changed rows.
WITH other AS (
  SELECT consumer FROM {schema}.replicas
   WHERE subscription = $3 AND consumer <> $2 AND seen_at >= now() - make_interval(secs => $4)
   LIMIT 1
), gone AS (
  DELETE FROM {schema}.replicas AS expired
   WHERE seen_at < now() - make_interval(secs => $5) AND id <> $1
     AND (NOT EXISTS (SELECT FROM pg_namespace WHERE 'schema:' || nspname = expired.subscription)
          OR EXISTS (SELECT FROM {schema}.replicas
                      WHERE subscription = expired.subscription AND seen_at > expired.seen_at
                        AND seen_at < now() - make_interval(secs => $5)))
), recorded AS (
  INSERT INTO {schema}.replicas (id, consumer, subscription) SELECT $1, $2, $3 WHERE NOT EXISTS (SELECT FROM other)
      ON CONFLICT (id) DO UPDATE SET seen_at = now()
)
SELECT consumer FROM other
