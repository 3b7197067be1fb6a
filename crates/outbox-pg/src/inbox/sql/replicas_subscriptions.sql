-- Called by: Replicas::configurations. $1 the schema of a local queue, $2 the seconds for which a claim lasts.
-- Returns a row for each claim to the schema: the identity after the consumer's name, those of its parts that no
-- replica has claimed lately, and the time of the claim in microseconds.
-- Index: none; the table has two rows per recent replica. Locks: none.
WITH claims AS MATERIALIZED ( -- in other rows, `consumer` is not an array
  SELECT (consumer::text[])[2:] AS parts, seen_at FROM {schema}.replicas WHERE subscription = 'schema:' || $1
)
SELECT parts,
       ARRAY(SELECT part FROM unnest(parts) AS part
              WHERE coalesce((SELECT max(r.seen_at) FROM {schema}.replicas AS r WHERE r.subscription = part),
                             claims.seen_at) < now() - make_interval(secs => $2)),
       (extract(epoch FROM seen_at) * 1000000)::bigint
  FROM claims
