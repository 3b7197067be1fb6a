-- Called by: Cutover::new, to start the requeue and rollback scripts. The session's search_path stays visible, because
-- the table's own triggers may depend on it.
-- Index: none. Locks: none.

BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL lock_timeout = '500ms';
SELECT FROM set_config('search_path', concat_ws(', ', {cutover_literal}, nullif(current_setting('search_path'), '')), true);
