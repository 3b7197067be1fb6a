-- Called by: Prepared::prepare_if_missing, as the body of a DO block. Prepares a statement unless this backend has it.
-- Index: none. Locks: those of the statement.
BEGIN
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_prepared_statements WHERE name = {name}) THEN
    EXECUTE {prepare};
  END IF;
END
