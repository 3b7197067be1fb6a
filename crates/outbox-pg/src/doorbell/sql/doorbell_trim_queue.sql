-- Called by: Doorbell, once for each listening session, before it listens. Old notifications that nobody needs are let go of:
-- the server does that only when asked like this, or when there are many. Who begins to listen looks at those that are left,
-- and fails once vacuum has removed what tells whether their transactions committed.
-- Index: none. Locks: none.
SELECT pg_notification_queue_usage()
