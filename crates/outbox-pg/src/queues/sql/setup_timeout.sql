-- Called by: Queue::set_up, before setup.sql. Lease renewals would queue behind a waiting lock request.
-- Index: none. Locks: none.
SET LOCAL lock_timeout = '2s'
