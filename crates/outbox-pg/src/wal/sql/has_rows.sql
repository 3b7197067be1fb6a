-- Called by: existing_rows::require_none. Returns whether a source table has a row.
-- Index: none; the scan ends at the first row. Locks: AccessShareLock on the source table.
SELECT EXISTS (SELECT FROM {table})
