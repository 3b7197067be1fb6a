-- Called by: probe::probe. $1 schema names. Returns, in input order, what the catalogs say about each outbox. This
-- finds the usual problems without a failing statement in the server's log. history_until is the newest column that
-- a relay needs. OFFSET 0 forces index lookups.
-- Index: catalogs only. Locks: none.
SELECT pg_is_in_recovery() AS is_replica, n.oid IS NOT NULL AS has_schema, e.oid::bigint AS events_oid,
       EXISTS (SELECT FROM pg_class AS c JOIN pg_attribute AS a ON a.attrelid = c.oid
                WHERE c.relnamespace = n.oid AND c.relname = 'config_in_force' AND a.attname = 'history_until'
               OFFSET 0) AS is_migrated,
       coalesce(has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(e.oid, 'SELECT'), false) AS may_read,
       coalesce(row_security_active(e.oid), false) AS has_row_security,
       EXISTS (SELECT FROM pg_trigger AS t
                WHERE t.tgrelid = e.oid AND t.tgname = 'outbox_doorbell' AND t.tgenabled IN ('O', 'A')
                  AND t.tgqual IS NOT NULL
               OFFSET 0) AS has_notify_trigger
  FROM unnest($1::text[]) WITH ORDINALITY AS w (name, place)
  LEFT JOIN LATERAL (SELECT oid FROM pg_namespace WHERE nspname = w.name::name OFFSET 0) AS n ON true
  LEFT JOIN LATERAL (SELECT oid FROM pg_class WHERE relnamespace = n.oid AND relname = 'events' OFFSET 0) AS e ON true
 ORDER BY w.place
