-- Called by: operator::login. Of the roles for schema $1, only the operator and the owner can delete history.
-- Index: catalogs only. Locks: none.
SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_database()),
       EXISTS (SELECT FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
                WHERE n.nspname = $1 AND c.relname = 'history' AND has_table_privilege(c.oid, 'DELETE'))
