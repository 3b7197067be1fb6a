-- Called by: check::facts. Returns the fields of TableFacts, or no row if events does not exist. $1 schema.
-- For events: its sequence and primary key, rules and BEFORE row triggers that can suppress an INSERT or DELETE,
-- logical subscriptions and the doorbell trigger. For the schema: tables whose row-level security applies to this role,
-- unlogged tables, missing tables, and SECURITY DEFINER functions that PUBLIC can execute.
-- Index: catalogs only. Locks: none on the outbox tables.
SELECT s.seqincrement AS sequence_increment, s.seqcache AS sequence_cache, coalesce(s.seqcycle, false) AS sequence_cycles,
       EXISTS (SELECT FROM pg_index AS i WHERE i.indrelid = e.oid AND i.indisprimary AND i.indisvalid) AS has_primary_key,
       ARRAY(SELECT quote_ident(r.rulename) FROM pg_rewrite AS r
              WHERE r.ev_class = e.oid AND r.ev_type IN ('3', '4') AND r.is_instead AND r.ev_enabled IN ('O', 'A')
              ORDER BY r.rulename) AS instead_rules,
       ARRAY(SELECT quote_ident(d.tgname) FROM pg_trigger AS d
              WHERE d.tgrelid = e.oid AND d.tgtype & 3 = 3 AND d.tgtype & 12 <> 0 AND NOT d.tgisinternal
                AND d.tgenabled IN ('O', 'A')
              ORDER BY d.tgname) AS row_triggers,
       ARRAY(SELECT t.relname::text FROM pg_class AS t
              WHERE t.relnamespace = n.oid AND t.relkind IN ('r', 'p') AND row_security_active(t.oid)
              ORDER BY t.relname) AS row_security,
       EXISTS (SELECT FROM pg_subscription_rel AS p WHERE p.srrelid = e.oid) AS is_subscriber,
       EXISTS (SELECT FROM pg_trigger AS d
                WHERE d.tgrelid = e.oid AND d.tgname = 'outbox_doorbell' AND d.tgenabled IN ('O', 'A')
                  AND d.tgqual IS NOT NULL) AS has_doorbell,
       ARRAY(SELECT t.relname::text FROM pg_class AS t
              WHERE t.relnamespace = n.oid AND t.relkind = 'r' AND t.relpersistence = 'u' ORDER BY t.relname) AS unlogged,
       ARRAY(SELECT name FROM unnest('{retries,dead_letters,scheduled,history,buckets,relays,config_in_force,audit}'::text[]) AS name
              WHERE NOT EXISTS (SELECT FROM pg_class AS t WHERE t.relnamespace = n.oid AND t.relname = name)) AS missing,
       ARRAY(SELECT format('%I.%I(%s)', n.nspname, f.proname, oidvectortypes(f.proargtypes)) FROM pg_proc AS f
              WHERE f.pronamespace = n.oid
                AND f.proname IN ('cancel', 'extend_history', 'mark_history', 'order_at_commit', 'purge_history', 'renumber_moved')
                AND f.prosecdef AND has_function_privilege('public', f.oid, 'EXECUTE')
              ORDER BY f.proname) AS public_functions
  FROM pg_namespace AS n
  JOIN pg_class AS e ON e.relnamespace = n.oid AND e.relname = 'events' AND e.relkind = 'r'
  LEFT JOIN pg_class AS q ON q.relnamespace = n.oid AND q.relname = 'events_id_seq' AND q.relkind = 'S'
  LEFT JOIN pg_sequence AS s ON s.seqrelid = q.oid
 WHERE n.nspname = $1
