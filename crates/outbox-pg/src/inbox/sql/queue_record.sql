-- Called by: LocalQueue::record, after queue_lock.sql. Adds entries to the inbox without queueing events.
-- $1 the consumer, $2 event IDs, $3 their fingerprints.
-- Index: the inbox's primary key. Locks: the new rows.
INSERT INTO {inbox}.processed_events (consumer, event_id, fingerprint)
SELECT $1, event_id, fingerprint FROM unnest($2::uuid[], $3::bytea[]) AS n (event_id, fingerprint)
    ON CONFLICT DO NOTHING
