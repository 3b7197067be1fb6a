-- Called by: history::find, before it looks. Waits while rows move into a partition that is being made: a statement that began
-- to wait for them by itself knows the old partitions only, and misses what has moved.
-- Index: none. Locks: AccessShareLock on history and its partitions, as the search itself.
LOCK TABLE {schema}.history IN ACCESS SHARE MODE
