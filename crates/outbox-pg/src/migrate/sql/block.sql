-- Called by: migrate::block. The body of a DO block that runs {statements} with a lock timeout of {lock_ms}.
-- The setting is restored, because the block can be part of a longer transaction.
-- Index: none. Locks: those of the statements.
DECLARE
  usual_timeout constant text := pg_catalog.current_setting('lock_timeout');
BEGIN
  PERFORM pg_catalog.set_config('lock_timeout', '{lock_ms}ms', true);
{statements}
  PERFORM pg_catalog.set_config('lock_timeout', usual_timeout, true);
END
