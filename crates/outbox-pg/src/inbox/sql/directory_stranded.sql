-- Called by: directory::stranded_events. Counts up to $1 events, unless a relay has a lease.
-- Index: none. Locks: AccessShareLock.
SELECT count(*)
  FROM (SELECT FROM {schema}.events
         WHERE NOT EXISTS (SELECT FROM {schema}.relays WHERE lease_end >= clock_timestamp()) LIMIT $1) AS waiting
