-- Called by: cleanup::setup_sql, if a table has a retention. Part of setup.sql. Creates the table of copy records.
-- Locks: none on existing tables.

-- Source clean-up deletes only rows whose keys capture has recorded here.
CREATE TABLE IF NOT EXISTS {schema}.capture_copied (
  source      regclass NOT NULL,
  copied_at   timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
  id          bigint GENERATED ALWAYS AS IDENTITY,
  key_count   integer NOT NULL,
  key_columns text[] NOT NULL,
  keys        json NOT NULL,
  failure     text,
  CONSTRAINT capture_copied_pkey PRIMARY KEY (source, copied_at, id)
);
GRANT SELECT, INSERT, UPDATE (failure), DELETE ON {schema}.capture_copied TO {relay_role};
