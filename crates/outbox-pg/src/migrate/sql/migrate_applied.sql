-- Called by: migrate::up, migrate::down and migrate::status. Lists the recorded migrations.
-- Index: none needed (a few rows). Locks: AccessShareLock.
SELECT version, checksum, success FROM {schema}._sqlx_migrations ORDER BY version
