-- Called by: layout::read_all, if Citus is installed. $1 schema names. Returns the fields of Citus for each, in input
-- order, or no rows if no cluster has been set up.
-- The trigger works only while Citus manages the table two_phase_commit, which a dump and restore does not preserve. An
-- inbox that Citus manages needs no trigger.
-- Index: catalogs only. Locks: none.
SELECT EXISTS (SELECT FROM pg_dist_node WHERE groupid <> 0) AS has_workers,
       EXISTS (SELECT FROM pg_dist_local_group WHERE groupid <> 0) AS is_worker,
       ARRAY(SELECT format('%I.%I', n.nspname, c.relname)
               FROM pg_class AS c JOIN pg_dist_partition AS p ON p.logicalrelid = c.oid
              WHERE c.relnamespace = n.oid
                AND c.relname IN ('events', 'retries', 'dead_letters', 'history', 'scheduled', 'buckets', 'relays',
                                  'config_in_force')
              ORDER BY c.relname <> 'events', c.relname) AS managed,
       EXISTS (SELECT FROM pg_class AS c
                WHERE c.relnamespace = n.oid AND c.relkind = 'r'
                  AND c.relname IN ('events', 'scheduled', 'processed_events')
                  AND NOT EXISTS (SELECT FROM pg_dist_partition AS p WHERE p.logicalrelid = c.oid)
                  AND NOT EXISTS (SELECT FROM pg_trigger AS t, pg_class AS m, pg_dist_partition AS p
                                   WHERE t.tgrelid = c.oid AND t.tgname = 'outbox_two_phase_commit'
                                     AND t.tgenabled IN ('O', 'A')
                                     AND m.relnamespace = n.oid AND m.relname = 'two_phase_commit'
                                     AND p.logicalrelid = m.oid)) AS lacks_trigger
  FROM unnest($1::text[]) WITH ORDINALITY AS w (name, place)
  LEFT JOIN pg_namespace AS n ON n.nspname = w.name::name
 WHERE EXISTS (SELECT FROM pg_dist_node)
 ORDER BY w.place
