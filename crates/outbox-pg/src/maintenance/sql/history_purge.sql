-- Called by: Retention and retention::purge. $1 what was published before this time, in microseconds, $2 from this page on.
-- Index: none. Locks: rows of the default partition, or AccessExclusiveLock on history, for 0.1 s at most if it is not free.
SELECT partition, events, next
  FROM {schema}.purge_history(timestamptz 'epoch' + $1::bigint * interval '1 microsecond', $2)
