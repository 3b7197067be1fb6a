-- Called by: events::search. Returns whether this role can read the table with qualified name $1.
-- Index: catalogs only. Locks: none.
SELECT has_table_privilege($1::text, 'SELECT')
