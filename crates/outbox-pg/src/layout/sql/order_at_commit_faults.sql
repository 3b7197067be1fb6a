-- Called by: layout::read_all. $1 schema names. Returns a row for each, in order, with the reason why its trigger for
-- order at commit cannot work, or NULL, and whether row-level security hides every event from the trigger. A missing or
-- disabled trigger only means that the option is off.
-- The bits of tgtype are 1 for each row, 2 for BEFORE and 4 for INSERT. The commands of policies are r for SELECT, w for
-- UPDATE and * for all, and their role 0 is PUBLIC.
-- Index: catalogs only. Locks: none.
SELECT found.damage, coalesce(found.is_blocked_by_policies, false) AS is_blocked_by_policies
  FROM unnest($1::text[]) WITH ORDINALITY AS wanted (name, place)
  LEFT JOIN LATERAL (
        SELECT CASE WHEN NOT t.tginitdeferred OR t.tgtype & 7 <> 5
                    THEN 'its trigger does not run for each inserted row at commit'
                    WHEN f.proname <> 'order_at_commit' OR NOT f.prosecdef
                    THEN 'its trigger does not call order_at_commit() as that function''s owner'
                    WHEN NOT (has_schema_privilege(f.proowner, n.oid, 'USAGE')
                              AND has_table_privilege(f.proowner, e.oid, 'SELECT')
                              AND has_column_privilege(f.proowner, e.oid, 'id', 'UPDATE')
                              AND has_sequence_privilege(f.proowner, s.oid, 'SELECT, USAGE'))
                    THEN 'the owner of order_at_commit() lacks privileges on events, as after ALTER TABLE OWNER'
               END AS damage,
               e.relrowsecurity AND NOT o.rolsuper AND NOT o.rolbypassrls
               AND (e.relforcerowsecurity OR NOT pg_has_role(o.oid, e.relowner, 'USAGE'))
               AND NOT (SELECT coalesce(bool_or(p.polcmd IN ('r', '*')) AND bool_or(p.polcmd IN ('w', '*')), false)
                          FROM pg_policy AS p, unnest(p.polroles) AS grantee
                         WHERE p.polrelid = e.oid AND p.polpermissive AND p.polqual IS NOT NULL
                           AND CASE WHEN grantee = 0 THEN true ELSE pg_has_role(o.oid, grantee, 'USAGE') END)
               AS is_blocked_by_policies
          FROM pg_namespace AS n
          JOIN pg_class AS e ON e.relnamespace = n.oid AND e.relname = 'events'
          JOIN pg_trigger AS t ON t.tgrelid = e.oid AND t.tgname = 'outbox_order_at_commit' AND t.tgenabled IN ('O', 'A')
          JOIN pg_proc AS f ON f.oid = t.tgfoid
          JOIN pg_roles AS o ON o.oid = f.proowner
          LEFT JOIN pg_class AS s ON s.relnamespace = n.oid AND s.relname = 'events_id_seq' AND s.relkind = 'S'
         WHERE n.nspname = wanted.name::name) AS found ON true
 ORDER BY wanted.place
