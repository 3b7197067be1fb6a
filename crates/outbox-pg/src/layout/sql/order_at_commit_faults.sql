-- Called by: layout::read_all. $1 schema names. Returns a row for each, in order, with the reason why one of its
-- triggers for order at commit cannot work, or NULL, and whether row-level security hides every event from that on events.
-- The bits of tgtype are 1 for each row, 2 for BEFORE, 4 for INSERT and 16 for UPDATE. The commands of policies are r for
-- SELECT, w for UPDATE and * for all, and their role 0 is PUBLIC.
-- Index: catalogs only. Locks: none.
SELECT found.damage, coalesce(found.is_blocked_by_policies, false) AS is_blocked_by_policies
  FROM unnest($1::text[]) WITH ORDINALITY AS wanted (name, place)
  LEFT JOIN LATERAL (
        SELECT min(CASE WHEN t.oid IS NULL THEN format('the trigger %s is missing or disabled', expected.trigger)
                        WHEN t.tgtype <> expected.type OR t.tginitdeferred <> (c.oid = e.oid)
                          OR (t.tgqual IS NOT NULL) <> (c.oid = e.oid) OR f.proname <> expected.function OR NOT f.prosecdef
                          OR c.oid = e.oid
                             AND (strpos(f.prosrc, 'outbox.unchecked_') = 0
                                  OR NOT EXISTS (SELECT FROM pg_constraint WHERE conname = 'event_counter_counts' AND connamespace = n.oid))
                        THEN format('the trigger %s or its function was altered', expected.trigger)
                        WHEN (has_schema_privilege(f.proowner, n.oid, 'USAGE')
                              AND CASE c.relname
                                  WHEN 'history'
                                  THEN has_sequence_privilege(f.proowner, ids.oid, 'SELECT, USAGE')
                                       AND has_sequence_privilege(f.proowner, mark.oid, 'UPDATE')
                                  ELSE has_table_privilege(f.proowner, c.oid, 'SELECT')
                                       AND has_column_privilege(f.proowner, c.oid, 'id', 'UPDATE') END
                              AND (c.oid <> e.oid
                                   OR has_sequence_privilege(f.proowner, ids.oid, 'SELECT, USAGE')
                                      AND has_sequence_privilege(f.proowner, mark.oid, 'SELECT, USAGE')
                                      AND has_column_privilege(f.proowner, h.oid, 'aggregate_id', 'SELECT')
                                      AND has_function_privilege(f.proowner, lookup.oid, 'EXECUTE'))) IS NOT TRUE
                        THEN format('the owner of %s() lacks privileges, as after ALTER TABLE OWNER', expected.function)
                   END) AS damage,
               bool_or(c.oid = e.oid AND e.relrowsecurity AND NOT o.rolsuper AND NOT o.rolbypassrls
                       AND (e.relforcerowsecurity OR NOT pg_has_role(o.oid, e.relowner, 'USAGE'))
                       AND NOT (SELECT coalesce(bool_or(p.polcmd IN ('r', '*')) AND bool_or(p.polcmd IN ('w', '*')), false)
                                  FROM pg_policy AS p, unnest(p.polroles) AS grantee
                                 WHERE p.polrelid = e.oid AND p.polpermissive AND p.polqual IS NOT NULL
                                   AND CASE WHEN grantee = 0 THEN true ELSE pg_has_role(o.oid, grantee, 'USAGE') END))
               AS is_blocked_by_policies
          FROM pg_namespace AS n
          JOIN pg_class AS e ON e.relnamespace = n.oid AND e.relname = 'events'
          JOIN pg_class AS ids ON ids.relnamespace = n.oid AND ids.relname = 'events_id_seq' AND ids.relkind = 'S'
          JOIN pg_class AS h ON h.relnamespace = n.oid AND h.relname = 'history'
         CROSS JOIN (VALUES ('events'::name, 'outbox_order_at_commit'::name, 'order_at_commit'::name, 5),
                            ('history', 'outbox_history_mark', 'mark_history', 6),
                            ('scheduled', 'outbox_moved_timers', 'renumber_moved', 16))
                    AS expected (relation, trigger, function, type)
          JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = expected.relation
          LEFT JOIN pg_trigger AS t ON t.tgrelid = c.oid AND t.tgname = expected.trigger AND t.tgenabled IN ('O', 'A')
          LEFT JOIN pg_proc AS f ON f.oid = t.tgfoid
          LEFT JOIN pg_roles AS o ON o.oid = f.proowner
          LEFT JOIN pg_class AS mark ON mark.relnamespace = n.oid AND mark.relname = 'history_mark' AND mark.relkind = 'S'
          LEFT JOIN pg_proc AS lookup ON lookup.pronamespace = n.oid AND lookup.proname = 'history_between'
         WHERE n.nspname = wanted.name::name) AS found ON true
 ORDER BY wanted.place
