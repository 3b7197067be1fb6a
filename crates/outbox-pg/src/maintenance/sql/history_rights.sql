-- Caller: retention::missing_rights. $1 schema. The statements without which this role can neither make nor drop partitions.
-- Catalog only.
SELECT CASE WHEN has_function_privilege(p.oid, 'EXECUTE')
            THEN format('ALTER FUNCTION %s OWNER TO %I;', p.oid::regprocedure, pg_get_userbyid(h.relowner))
            ELSE format('GRANT EXECUTE ON FUNCTION %s TO %I;', p.oid::regprocedure, current_user) END
  FROM pg_namespace AS n
  JOIN pg_class AS h ON h.relnamespace = n.oid AND h.relname = 'history'
  JOIN pg_proc AS p ON p.pronamespace = n.oid AND p.proname IN ('extend_history', 'purge_history')
 WHERE n.nspname = $1
   AND NOT (has_function_privilege(p.oid, 'EXECUTE') AND pg_has_role(p.proowner, h.relowner, 'USAGE'))
 ORDER BY p.proname
