-- Called by: state::begin_with_row_locked. Recreates the single row of capture_position, if a schema-only dump or
-- TRUNCATE left the table empty.
-- Index: none. Locks: the new row.
INSERT INTO {schema}.capture_position DEFAULT VALUES
