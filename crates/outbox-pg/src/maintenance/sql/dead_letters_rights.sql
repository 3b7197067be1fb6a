-- Caller: retention::missing_rights_to_dead_letters. $1 schema. The statement without which this role can't delete old dead
-- letters: a relay's role may not unless somebody wants it to. Who locks rows needs an UPDATE. Catalog only.
SELECT format('GRANT SELECT (id, event_id, aggregate_type, aggregate_id, event_type, reason_kind, died_at), '
              'UPDATE (died_at), DELETE ON %s TO %I;', c.oid::regclass, current_user)
  FROM pg_namespace AS n
  JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = 'dead_letters'
 WHERE n.nspname = $1
   AND NOT (has_table_privilege(c.oid, 'DELETE') AND has_column_privilege(c.oid, 'died_at', 'UPDATE')
            AND has_column_privilege(c.oid, 'reason_kind', 'SELECT'))
