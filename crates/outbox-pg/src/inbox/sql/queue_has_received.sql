-- Called by: LocalQueue::has_received. $1 the consumer.
-- Index: the inbox's primary key. Locks: AccessShareLock.
SELECT EXISTS (SELECT FROM {schema}.processed_events WHERE consumer = $1)
