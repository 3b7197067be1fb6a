-- Called by: Cutover::new, after steps/begin.sql. Hands the pending events back to the old relay.
-- Index: none; scans the pending events. Locks: AccessExclusiveLock on the table.

LOCK TABLE {table};
SELECT {cutover}.hand_back() AS handed_back;
SET LOCAL client_min_messages = warning;
DROP SCHEMA {cutover} CASCADE;
COMMIT;
