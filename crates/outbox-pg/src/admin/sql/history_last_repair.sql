-- Called by: history::last_repair. Returns the time of the latest repair's last batch in microseconds, and whether any
-- event has been handled since. Returns no row if there was no repair.
-- Index: audit_pkey, backwards. Older partitions of the history are pruned. Locks: AccessShareLock.
SELECT (extract(epoch FROM done_at) * 1000000)::bigint, EXISTS (SELECT FROM {schema}.history WHERE published_at > done_at)
  FROM (SELECT done_at FROM {schema}.audit WHERE action = 'replay --repair' ORDER BY id DESC LIMIT 1) AS latest
