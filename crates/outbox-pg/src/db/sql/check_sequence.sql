-- Called by: check. Whether the table has an id above the sequence. The sequence is read after the snapshot is taken,
-- so concurrent inserts cannot cause a false positive. With stale statistics, max(id) would read the whole table.
-- Index: the table's primary key. Locks: AccessShareLock.
SELECT coalesce((SELECT id FROM {schema}.{table} ORDER BY id DESC LIMIT 1)
                > coalesce(pg_sequence_last_value(tableoid), last_value - 1), false)
  FROM {schema}.{sequence}
