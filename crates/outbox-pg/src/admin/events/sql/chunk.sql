-- Called by: events::search. Finds the lower bound of a chunk: skips $2 rows below ID $1 in {table} and returns the
-- next ID, or no row if there is none.
-- Index: the table's primary key. Locks: AccessShareLock.
SELECT id FROM {schema}.{table} WHERE id < $1 ORDER BY id DESC OFFSET $2 LIMIT 1
