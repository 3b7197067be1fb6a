-- Called by: LocalQueue::store_if_new, for a batch of one message. A shortcut for queue_store.sql, whose far larger plan
-- takes longer to start than to run for one row. $1 as in queue_lock.sql, $2 to $11 the row's columns, $12 the consumer.
-- If the ID is taken or the position does not advance, it changes nothing and returns no row. Otherwise it returns the
-- position's new ctid, if there is a position.
-- Each step reads from the one before, so none writes a row or allocates an ID before the lock is held. An ID that was
-- taken after the snapshot violates the primary key.
-- Index: the inbox's primary key. Locks: that of queue_lock.sql, the position's row, then the new rows.
WITH locked AS MATERIALIZED (
  {lock}
   WHERE NOT EXISTS (SELECT FROM {inbox}.processed_events WHERE consumer = $12::text AND event_id = $2::uuid)
), {advance}, first AS (
  INSERT INTO {inbox}.processed_events (consumer, event_id, fingerprint)
  SELECT $12, $2, $11::bytea FROM advanced
  RETURNING true
)
{insert}
  FROM first,
       (SELECT $2, $3::text, $4::text, $5::text, $6::text, $7::text, $8::bigint, $9::boolean, $10::bytea)
       AS n (event_id, aggregate_type, aggregate_id, event_type, content_type, headers, created_at, is_json, payload)
RETURNING (SELECT place::text FROM advanced)
