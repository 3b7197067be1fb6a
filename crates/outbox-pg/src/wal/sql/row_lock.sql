-- Called by: state::lock_row. Index: none. Locks: the position row.
SELECT true FROM {schema}.capture_position FOR UPDATE
