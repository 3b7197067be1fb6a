-- Called by: migrate::up, in the migration's transaction. Records a migration as applied. $1 version, $2 name,
-- $3 checksum.
-- Index: the primary key. Locks: the new row.
INSERT INTO {schema}._sqlx_migrations (version, description, success, checksum, execution_time)
VALUES ($1, $2, true, $3, -1)
