-- Called by: Cutover::new. Dropping the schema also drops the triggers.
-- Index: none. Locks: AccessExclusiveLock on the table.

BEGIN;
SET LOCAL lock_timeout = '500ms';
SET LOCAL client_min_messages = warning;
LOCK TABLE {table};
DROP SCHEMA {cutover} CASCADE;
{retire}COMMIT;
