-- Called by: Listener::open, before LISTEN. As a side effect, this function removes delivered notifications from the
-- server's queue, which otherwise happens only after many have accumulated. A new listener scans the remaining entries,
-- and fails if vacuum has removed the commit status of their transactions.
-- Index: none. Locks: none.
SELECT pg_notification_queue_usage()
