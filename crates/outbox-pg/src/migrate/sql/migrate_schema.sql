-- Called by: migrate::up and Inbox::create, only if the schema is missing. IF NOT EXISTS is avoided because it requires
-- the CREATE privilege even if the schema exists.
-- Index: none. Locks: none on existing tables.
CREATE SCHEMA {schema}
