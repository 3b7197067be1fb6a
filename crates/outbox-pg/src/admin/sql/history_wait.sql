-- Called by: history::find, before history_find.sql. Waits for any transaction that is moving rows into a new
-- partition. If the search itself waited for that lock, it would use the old partition list and miss the moved rows.
-- Index: none. Locks: AccessShareLock on history and its partitions, which the search needs anyway.
LOCK TABLE {schema}.history IN ACCESS SHARE MODE
