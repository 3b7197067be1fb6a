-- Called by: ConsumerMigrations, on a table of release 0.1.5. That moves a row to a new server with `strict_until`
-- instead of a bound, so until then the row must count as another server's.
-- Index: none; the table has a row per partition. Locks: those rows.
UPDATE {schema}.positions SET server = '' WHERE strict_until > now();
