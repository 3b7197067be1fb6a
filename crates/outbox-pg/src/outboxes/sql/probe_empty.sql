-- Called by: probe::probe, for an outbox that was empty. Returns whether it still is.
-- Index: events_pkey, scheduled_pkey, dead_letters_pkey. Locks: AccessShareLock.
SELECT NOT (EXISTS (SELECT FROM {schema}.events) OR EXISTS (SELECT FROM {schema}.scheduled)
            OR EXISTS (SELECT FROM {schema}.dead_letters)) AS is_empty
