-- Called by: LocalQueue::record, after queue_lock.sql. Adds IDs to the inbox without queueing events.
-- $1 the consumer, $2 event IDs.
-- Index: the inbox's primary key. Locks: the new rows.
INSERT INTO {inbox}.processed_events (consumer, event_id) SELECT $1, unnest($2::uuid[]) ON CONFLICT DO NOTHING
