-- Called by: Cutover::new, after steps/begin.sql. Marks and forwards the rows that the old relay left unpublished.
-- Index: none; scans the table. Locks: the marked rows; while the routes are paused, ShareRowExclusiveLock on events.

SET LOCAL outbox.keep_row_ids = on;
SELECT {cutover}.requeue() AS requeued;
COMMIT;
