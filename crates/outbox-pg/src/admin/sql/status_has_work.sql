-- Called by: status::has_work. Returns whether an event is pending or due. One statement sees an event that is being
-- promoted in one of the tables.
-- Index: events_pkey and scheduled_due_at. Locks: AccessShareLock.
SELECT EXISTS (SELECT FROM {schema}.events) OR EXISTS (SELECT FROM {schema}.scheduled WHERE due_at <= now())
