-- Called by: state::begin_with_row_locked. Locks the single row of capture_position.
-- Index: none. Locks: that row, FOR UPDATE.
SELECT true FROM {schema}.capture_position FOR UPDATE
