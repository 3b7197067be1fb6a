-- Called by: Inbox::purge. Returns the consumers that purge their own entries. Each has a lasting row in ordered_by_key
-- from its first start, except with release 0.1.9 or earlier, whose running consumers are in replicas.
-- Index: none; the tables have a few rows per consumer. Locks: AccessShareLock.
SELECT consumer FROM {schema}.ordered_by_key UNION SELECT consumer FROM {schema}.replicas
