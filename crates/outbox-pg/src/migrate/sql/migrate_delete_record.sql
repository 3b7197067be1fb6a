-- Called by: migrate::down, in the migration's transaction. Deletes the record of version $1.
-- Index: the primary key. Locks: the deleted row.
DELETE FROM {schema}._sqlx_migrations WHERE version = $1
