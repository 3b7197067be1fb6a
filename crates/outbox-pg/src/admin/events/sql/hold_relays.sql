-- Called by: events::erase and events::discard. Takes a lock for each live relay, which renew.sql reads as a pause of
-- its route. The lock ends with the transaction, so an interrupted command leaves nothing paused.
-- $1 the active routes to hold, or NULL for all. A relay with other routes is always held.
-- Returns the relays, each with the time of its last renewal and a time at which its lock was held, in microseconds.
-- Index: none (a row per relay and route). Locks: the advisory locks, until the transaction ends.
SELECT r.id, r.name, r.route,
       (extract(epoch FROM r.renewed_at) * 1000000)::bigint AS renewed_at,
       (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS held_at
  FROM (SELECT * FROM {schema}.relays
         WHERE lease_end >= clock_timestamp()
           AND ($1::text[] IS NULL OR route = ANY ($1)
                OR NOT EXISTS (SELECT FROM {schema}.config_in_force
                                WHERE split_part(fingerprint, ' ', 1) = config_fingerprint))
         ORDER BY id OFFSET 0) AS r,
       LATERAL pg_advisory_xact_lock(1869968488, hashtext(r.id::text))
