-- Called by: Store::settle and Store::write_back, when somebody has locked a row that the usual statements need. $1 ids and $2
-- event ids of events whose retry rows are written or deleted, $3 and $4 of those that are deleted themselves. Locks what
-- nobody else has, so that it is not waited for, and returns the ids of the others. What was deleted a moment ago may
-- be among them.
-- Index: retries_pkey, events_pkey. Locks: rows of retries, then of events, FOR UPDATE, in the order of their ids.
WITH tried AS MATERIALIZED (
  SELECT id FROM {schema}.retries
   WHERE id = ANY ($1::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
   ORDER BY id
     FOR UPDATE SKIP LOCKED
), free AS MATERIALIZED (
  SELECT id FROM {schema}.events
   WHERE (SELECT count(*) FROM tried) >= 0
     AND id = ANY ($3::bigint[])
     AND ((id, event_id) IN (SELECT * FROM unnest($3::bigint[], $4::uuid[]))) IS TRUE
   ORDER BY id
     FOR UPDATE SKIP LOCKED
)
SELECT id FROM {schema}.retries
 WHERE id = ANY ($1::bigint[])
   AND ((id, event_id) IN (SELECT * FROM unnest($1::bigint[], $2::uuid[]))) IS TRUE
   AND id NOT IN (SELECT id FROM tried)
UNION
SELECT id FROM {schema}.events
 WHERE id = ANY ($3::bigint[])
   AND ((id, event_id) IN (SELECT * FROM unnest($3::bigint[], $4::uuid[]))) IS TRUE
   AND id NOT IN (SELECT id FROM free)
