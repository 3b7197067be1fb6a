-- Called by: Sampler::round. Sums the rates that the live relays reported with their last renewals.
-- Index: none (one row per relay and route). Locks: AccessShareLock.
SELECT coalesce(sum(substring(condition::text FROM '"published_per_minute":([0-9]{1,15})')::bigint), 0)::bigint
  FROM {schema}.relays
 WHERE lease_end >= clock_timestamp()
