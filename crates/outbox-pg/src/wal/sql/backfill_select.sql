-- Called by: Backfill, on the replication connection. Selects the existing rows of a source table. Rows with the same
-- ordering value, such as now() within a transaction, are returned in physical order, which is usually insertion order.
-- Index: the source table's, if any. Locks: AccessShareLock on the source table.
SELECT {columns} FROM {table} WHERE {filter} ORDER BY {order_by}, ctid LIMIT {limit}
