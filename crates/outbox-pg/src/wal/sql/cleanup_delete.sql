-- Called by: Target::delete_due, after cleanup_take.sql. Deletes the source rows whose keys are in the JSON array $1.
-- Index: the source table's unique index on the key. Locks: RowExclusiveLock on the source table, and the deleted rows.
DELETE FROM {table} AS t USING json_array_elements($1::json) AS k (key) WHERE {matches}
