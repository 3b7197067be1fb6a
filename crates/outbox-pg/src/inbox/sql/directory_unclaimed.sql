-- Called by: directory::unclaimed. Returns the readable schemas of directory_list.sql whose claim has missed a renewal.
-- Index: catalogs only; replicas has two rows per recent replica. Locks: none.
SELECT name FROM ({list}) AS queues JOIN pg_namespace AS n ON n.nspname = name
 WHERE has_schema_privilege(n.oid, 'USAGE')
   AND NOT EXISTS (SELECT FROM {schema}.replicas
                    WHERE subscription = 'schema:' || name AND seen_at > now() - interval '45 seconds')
