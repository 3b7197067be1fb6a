-- Called by: Retention and retention::purge. Deletes one batch of expired history.
-- $1 cutoff in microseconds since the Unix epoch, $2 the page of the default partition to start from.
-- Index: none. Locks: rows of the default partition, or AccessExclusiveLock on history, with a lock_timeout of 100 ms.
SELECT partition, events, next
  FROM {schema}.purge_history(timestamptz 'epoch' + $1::bigint * interval '1 microsecond', $2)
