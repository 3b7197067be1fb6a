-- Called by: Backfill, on the replication connection. Index: the source table's, if any. Locks: AccessShareLock on it.
-- Ties, such as now() within a transaction, fall back to physical order, which is usually insertion order.
SELECT {columns} FROM {table} WHERE {filter} ORDER BY {order_by}, ctid LIMIT {limit}
