-- Called by: migrate::block. A condition: {table}, a literal, is missing or lacks the column {column}.
-- Index: catalogs only. Locks: none.
NOT EXISTS (SELECT FROM pg_catalog.pg_attribute
                WHERE attrelid = pg_catalog.to_regclass({table}) AND attname = {column})
