-- Called by: check. Whether the table has an id above the sequence. The sequence is read after the snapshot is taken,
-- so concurrent inserts cannot cause a false positive.
-- Index: the table's primary key. Locks: AccessShareLock.
SELECT coalesce((SELECT max(id) FROM {schema}.{table}) > coalesce(pg_sequence_last_value(tableoid), last_value - 1), false)
  FROM {schema}.{sequence}
