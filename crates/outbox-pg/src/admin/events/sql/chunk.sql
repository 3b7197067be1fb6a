-- Called by: events::search. The id $2 rows below $1 in {table}; no row if fewer remain.
-- Index: the table's primary key. Locks: AccessShareLock.
SELECT id FROM {schema}.{table} WHERE id < $1 ORDER BY id DESC OFFSET $2 LIMIT 1
