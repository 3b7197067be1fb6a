-- Called by: Receipts::is_with_stopped. Returns whether the consumer with schema $1 has no live relay, and has received
-- one of the events $2. The binary records events under its schema, and a Rust consumer under its name.
-- Index: the inbox's primary key. Locks: AccessShareLock.
SELECT NOT EXISTS (SELECT FROM {schema}.relays WHERE lease_end >= clock_timestamp())
   AND EXISTS (SELECT FROM {inbox}.processed_events
                WHERE consumer IN ('source:' || $1, regexp_replace($1, '^consumer_', '')) AND event_id = ANY ($2::uuid[]))
