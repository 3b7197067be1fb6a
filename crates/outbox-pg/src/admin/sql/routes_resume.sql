-- Called by: routes::resume. Removes the pause of route $1, and the pauses that were inherited from it alone.
-- Index: none (one row). Locks: the row, which relays also lock while they acquire buckets.
UPDATE {schema}.config_in_force
   SET paused_routes = (SELECT coalesce(jsonb_object_agg(key, CASE WHEN value ? 'from'
                                                                   THEN jsonb_set(value, '{"from"}', (value -> 'from') - $1::text)
                                                                   ELSE value END), '{}')
                          FROM jsonb_each(paused_routes)
                         WHERE key <> $1::text AND value -> 'from' IS DISTINCT FROM jsonb_build_array($1::text))
 WHERE paused_routes ? $1::text
