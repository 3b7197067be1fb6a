-- Called by: Cutover::new, for OldRelay::Slot. Replaces the table with an unlogged one, which logical decoding skips.
-- Index: none. Locks: AccessExclusiveLock on the table.

-- ==== Installation: replace the table ====

CREATE FUNCTION {cutover}.old_slot() RETURNS text IMMUTABLE RETURN {slot};

-- old_table() follows the renamed table.
ALTER TABLE {table} RENAME TO {renamed_table_name};
CREATE UNLOGGED TABLE {table} (LIKE {renamed_table} INCLUDING ALL EXCLUDING IDENTITY);
CREATE FUNCTION {cutover}.new_table() RETURNS regclass STABLE RETURN {table_literal}::regclass;
