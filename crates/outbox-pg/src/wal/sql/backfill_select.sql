-- Called by: Backfill, on the replication connection. Index: the source table's, if any. Locks: AccessShareLock on it.
SELECT {columns} FROM {table} WHERE {filter} ORDER BY {order_by} LIMIT {limit}
