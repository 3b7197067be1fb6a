-- Called by: retention::missing_history_privileges. Returns the GRANT and ALTER statements that are needed before
-- this role can create and drop history partitions. $1 schema.
-- Index: catalogs only. Locks: none.
SELECT CASE WHEN has_function_privilege(p.oid, 'EXECUTE')
            THEN format('ALTER FUNCTION %s OWNER TO %I;', p.oid::regprocedure, pg_get_userbyid(h.relowner))
            ELSE format('GRANT EXECUTE ON FUNCTION %s TO %I;', p.oid::regprocedure, current_user) END
  FROM pg_namespace AS n
  JOIN pg_class AS h ON h.relnamespace = n.oid AND h.relname = 'history'
  JOIN pg_proc AS p ON p.pronamespace = n.oid AND p.proname IN ('extend_history', 'purge_history')
 WHERE n.nspname = $1
   AND NOT (has_function_privilege(p.oid, 'EXECUTE') AND pg_has_role(p.proowner, h.relowner, 'USAGE'))
 ORDER BY p.proname
