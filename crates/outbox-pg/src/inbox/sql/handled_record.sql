-- Called by: HandledTypes::record, after queue_lock.sql. Marks the types in $1 and $2 as handled now, and forgets those
-- in $3 and $4 that no replica has handled for $5 seconds.
-- Index: the primary key. Locks: those rows.
WITH removed AS (
  DELETE FROM {schema}.handled_types
   WHERE (aggregate_type, event_type) IN (SELECT * FROM unnest($3::text[], $4::text[]))
     AND seen_at < now() - make_interval(secs => $5)
)
INSERT INTO {schema}.handled_types (aggregate_type, event_type) SELECT * FROM unnest($1::text[], $2::text[])
    ON CONFLICT (aggregate_type, event_type) DO UPDATE SET seen_at = now()
