-- Called by: Queue::setup_sql. Reserves the low row IDs of the queue for a backfill.
-- Index: none. Locks: ROW EXCLUSIVE on the sequence.
SELECT setval(tableoid, {first_live_id} - 1) FROM {queue}.events_id_seq WHERE last_value < {first_live_id} - 1;
