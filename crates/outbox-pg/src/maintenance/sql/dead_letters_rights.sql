-- Called by: retention::missing_dead_letter_privileges. Returns the GRANT that this role needs to delete expired dead
-- letters, if it lacks those privileges. The relay role does not have them by default. UPDATE is needed to lock rows.
-- $1 schema.
-- Index: catalogs only. Locks: none.
SELECT format('GRANT SELECT (id, event_id, aggregate_type, aggregate_id, event_type, reason_kind, died_at), '
              'UPDATE (died_at), DELETE ON %s TO %I;', c.oid::regclass, current_user)
  FROM pg_namespace AS n
  JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = 'dead_letters'
 WHERE n.nspname = $1
   AND NOT (has_table_privilege(c.oid, 'DELETE') AND has_column_privilege(c.oid, 'died_at', 'UPDATE')
            AND has_column_privilege(c.oid, 'reason_kind', 'SELECT'))
