-- Called by: HandledTypes::list. Returns each type, and whether a replica has handled it within $1 seconds.
-- Index: none; the table has one row per handler. Locks: AccessShareLock.
SELECT aggregate_type, event_type, seen_at >= now() - make_interval(secs => $1) FROM {schema}.handled_types
