-- Called by: HandledTypes::list. Returns each type, and the seconds since a replica last handled it. Without parameters,
-- it takes one round trip even through a pooler.
-- Index: none; the table has one row per handler. Locks: AccessShareLock.
SELECT aggregate_type, event_type, (extract(epoch FROM now()) - extract(epoch FROM seen_at))::float8
  FROM {schema}.handled_types
