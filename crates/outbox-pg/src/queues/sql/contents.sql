-- Called by: Queue::contents_in. Counts the events and the dead letters, each up to $1.
-- Index: events_pkey, dead_letters_pkey. Locks: AccessShareLock.
SELECT (SELECT count(*) FROM (SELECT id FROM {queue}.events LIMIT $1) AS counted) AS events,
       (SELECT count(*) FROM (SELECT id FROM {queue}.dead_letters LIMIT $1) AS counted) AS dead_letters
