-- Called by: check_cutovers. Returns each problem of the cut-overs that forward to the outbox in schema $1, with
-- whether it is an error. The caller may lack privileges on a cut-over's schema, so the mapping and the marker are read
-- from the source text of their functions. Release 0.1.2 bound the mapped columns in column_texts, which follows a rename.
-- Index: catalogs only. Locks: none.
WITH installed AS (
  SELECT DISTINCT v.relnamespace AS namespace, v.relowner AS owner, e.oid AS events
    FROM pg_class AS e
    JOIN pg_depend AS d ON d.refclassid = 'pg_class'::regclass AND d.refobjid = e.oid AND d.classid = 'pg_rewrite'::regclass
    JOIN pg_rewrite AS r ON r.oid = d.objid
    JOIN pg_class AS v ON v.oid = r.ev_class AND v.relname = 'cutover_events'
   WHERE e.relname = 'events' AND e.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $1)
), constants AS MATERIALIZED (
  SELECT pronamespace AS namespace, proname,
         replace(substring(pg_get_function_sqlbody(oid) FROM '''(.*)''::jsonb'), '''''', '''')::jsonb AS value
    FROM pg_proc WHERE pronamespace IN (SELECT namespace FROM installed) AND proname IN ('mapping', 'published')
), triggers AS (
  SELECT p.pronamespace AS namespace, t.* FROM pg_trigger AS t JOIN pg_proc AS p ON p.oid = t.tgfoid
   WHERE p.pronamespace IN (SELECT namespace FROM installed)
), cutover AS (
  SELECT i.*, m.value AS mapping, m.value ->> 'name' AS name, p.value AS published, t.tgrelid AS source,
         t.tginitdeferred AND t.tgqual IS NULL AS ignores_order,
         EXISTS (SELECT FROM pg_proc WHERE pronamespace = i.namespace AND proname = 'column_texts') AS is_bound,
         EXISTS (SELECT FROM pg_proc WHERE pronamespace = i.namespace AND proname = 'old_slot') AS has_slot
    FROM installed AS i
    JOIN constants AS m ON m.namespace = i.namespace AND m.proname = 'mapping'
    LEFT JOIN constants AS p ON p.namespace = i.namespace AND p.proname = 'published'
    LEFT JOIN triggers AS t ON t.namespace = i.namespace AND t.tgname = 'outbox_forward' AND t.tgparentid = 0
), parts AS (
  -- The table and its partitions, if the trigger reads rows from them.
  SELECT c.name, c.owner, c.published, t.tgrelid AS part
    FROM cutover AS c JOIN triggers AS t ON t.namespace = c.namespace AND t.tgname = 'outbox_forward'
   WHERE NOT c.is_bound AND NOT c.has_slot
), problems (is_error, name, text) AS (
  SELECT true, name, 'its trigger is missing or disabled, so new rows are not forwarded; cut over again, then requeue'
    FROM cutover AS c
   WHERE EXISTS (SELECT FROM triggers WHERE namespace = c.namespace AND tgenabled IN ('D', 'R'))
      OR EXISTS (SELECT FROM pg_class AS t JOIN pg_namespace AS n ON n.oid = t.relnamespace
                  WHERE n.nspname || '.' || t.relname = c.name AND t.relkind IN ('r', 'p') AND t.oid IS DISTINCT FROM c.source)
  UNION
  SELECT true, name, format('column %I no longer exists, so %s; restore its name, or cut over again', col,
                            CASE WHEN is_bound THEN 'both relays send new rows' ELSE 'the services'' writes fail' END)
    FROM cutover, LATERAL (SELECT jsonb_object_keys(published)
                           UNION SELECT value ->> 'name' FROM jsonb_array_elements(mapping -> 'columns') WHERE NOT is_bound) AS used (col)
   WHERE source IS NOT NULL AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = source AND attname = col)
  UNION
  SELECT true, name, format('column %I is now %s, which changes its events; cut over again', attname, atttypid::regtype)
    FROM cutover, jsonb_array_elements(mapping -> 'columns') AS col, pg_attribute, pg_type AS t
   WHERE attrelid = source AND attname = col ->> 'name' AND t.oid = atttypid AND t.typtype <> 'd'
     AND (t.typname = 'bytea') <> coalesce(col ->> 'kind' = 'bytea', false)
  UNION
  SELECT true, name, format('its owner %s may not insert into %s, so the services'' writes fail; grant it the producer role%s',
                            owner::regrole, events::regclass, CASE WHEN mapping ? 'created_at' THEN ' and INSERT (created_at)' END)
    FROM cutover
   WHERE source IS NOT NULL
     AND (NOT has_column_privilege(owner, events, 'payload', 'INSERT')
          OR mapping ? 'created_at' AND NOT has_column_privilege(owner, events, 'created_at', 'INSERT'))
  UNION
  SELECT true, name, format('its owner %s lacks %s on %s, so the services'' writes fail', owner::regrole, privilege, part::regclass)
    FROM parts, unnest(ARRAY['SELECT', CASE WHEN published IS NULL THEN 'DELETE' ELSE 'UPDATE' END]) AS privilege
   WHERE NOT has_table_privilege(owner, part, privilege)
  UNION
  SELECT true, name, format('row security on %s applies to its owner %s, so the services'' writes fail; give that role '
                            'BYPASSRLS, or do not force row security', part::regclass, owner::regrole)
    FROM parts JOIN pg_class AS t ON t.oid = part JOIN pg_roles AS r ON r.oid = owner
   WHERE relkind = 'r' AND relrowsecurity AND NOT (rolsuper OR rolbypassrls)
     AND (relforcerowsecurity OR NOT pg_has_role(owner, relowner, 'USAGE'))
  UNION
  SELECT true, name, format('column %I has no value %L, so the services'' writes fail; cut over again', key, value)
    FROM cutover, jsonb_each_text(published), pg_attribute, pg_type AS t
   WHERE attrelid = source AND attname = key AND t.oid = atttypid AND t.typtype = 'e'
     AND NOT EXISTS (SELECT FROM pg_enum WHERE enumtypid = t.oid AND enumlabel = value)
  UNION
  SELECT false, name, 'it forwards rows as they are inserted, so it misses updates and upserts; regenerate it as the '
                      'upgrade guide describes'
    FROM cutover WHERE is_bound AND source IS NOT NULL AND NOT has_slot
  UNION
  SELECT false, name, 'an event that a transaction writes to the outbox overtakes its earlier rows; regenerate it as the '
                      'upgrade guide describes'
    FROM cutover WHERE ignores_order
)
SELECT is_error, format('cut-over of %s: %s', name, text) AS text FROM problems ORDER BY 1 DESC, 2
