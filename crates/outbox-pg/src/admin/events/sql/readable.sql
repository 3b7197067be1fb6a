-- Called by: events::search. $1 a qualified table. Index: catalog only. Locks: none.
SELECT has_table_privilege($1::text, 'SELECT')
