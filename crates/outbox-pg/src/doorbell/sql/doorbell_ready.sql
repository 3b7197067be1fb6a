-- Called by: Listener::open, Listener::check_health and the migration runner. $1 schema.
-- Returns the OID of `events`, from which the lock key and channel are derived, and whether the doorbell trigger exists
-- and fires in ordinary sessions. A trigger without a WHEN condition is from an older schema version and uses another
-- channel. Returns no row if `events` does not exist.
-- Index: catalogs only. Locks: none.
SELECT c.oid::bigint AS table_oid,
       EXISTS (SELECT FROM pg_trigger AS t
                WHERE t.tgrelid = c.oid AND t.tgname = 'outbox_doorbell' AND t.tgenabled IN ('O', 'A')
                  AND t.tgqual IS NOT NULL) AS is_enabled
  FROM pg_namespace AS n
  JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = 'events'
 WHERE n.nspname = $1
