-- Called by: migrate::disable_order_at_commit, migrate::no_order_at_commit_sql and migrate::down. Removes what
-- order_at_commit_on.sql installs. Idempotent.
-- Index: none. Locks: AccessExclusiveLock on events, held briefly; waits up to lock_timeout.
DROP TRIGGER IF EXISTS outbox_order_at_commit ON {schema}.events;
DROP FUNCTION IF EXISTS {schema}.order_at_commit(), {schema}.track_row_id(oid, bigint);
