-- Called by: status::has_overdue. Returns whether a scheduled event has been due for more than $1 seconds.
-- Index: scheduled_due_at. Locks: AccessShareLock.
SELECT EXISTS (SELECT FROM {schema}.scheduled WHERE due_at <= now() - make_interval(secs => $1))
