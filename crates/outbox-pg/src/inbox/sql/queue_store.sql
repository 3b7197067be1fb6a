-- Called by: LocalQueue::store_at. Records the events in the inbox, and queues those whose IDs were not there yet.
-- $1 as in queue_lock.sql; $2 to $11 one array per column, without repeated event IDs. ORDER BY assigns row IDs in input order.
-- $12 whether the messages were redriven. One that is still undecodable is then queued although its ID is recorded.
-- $13 whether to change nothing if an ID is taken. $14 the consumer.
-- Every insert reads from `locked`, so none writes a row or allocates an ID before the lock is held. The snapshot may be
-- older than the lock. An ID that was taken in between may be another event's, so it must violate the primary key.
-- Returns the number of queued events, or NULL if positions_advance.sql has refused the batch, and the columns of its
-- `advanced`.
-- Index: the inbox's primary key, once per ID whatever the statistics say. Locks: that of queue_lock.sql, then the new rows.
WITH taken AS MATERIALIZED (
  SELECT n.event_id
    FROM unnest($2::uuid[]) AS n (event_id),
         LATERAL (SELECT FROM {inbox}.processed_events AS p WHERE p.consumer = $14::text AND p.event_id = n.event_id LIMIT 1) AS hit
), locked AS MATERIALIZED (
  {lock}
   WHERE NOT ($13 AND EXISTS (SELECT FROM taken))
), {advance}, first AS (
  INSERT INTO {inbox}.processed_events (consumer, event_id, fingerprint)
  SELECT $14, n.event_id, n.fingerprint
    FROM locked, unnest($2::uuid[], $11::bytea[]) AS n (event_id, fingerprint)
   WHERE NOT EXISTS (SELECT FROM behind) AND n.event_id NOT IN (SELECT event_id FROM taken)
  RETURNING event_id
), queued AS (
  {insert}
    FROM locked,
         unnest($2::uuid[], $3::text[], $4::text[], $5::text[], $6::text[], $7::text[], $8::bigint[], $9::boolean[], $10::bytea[])
         WITH ORDINALITY
         AS n (event_id, aggregate_type, aggregate_id, event_type, content_type, headers, created_at, is_json, payload, place)
   WHERE n.event_id IN (SELECT event_id FROM first) OR ($12 AND n.aggregate_type = 'undecodable')
   ORDER BY n.place
  RETURNING true
)
SELECT CASE WHEN NOT EXISTS (SELECT FROM behind) THEN count(*) END AS queued,
       ARRAY(SELECT partition FROM advanced) AS partitions, ARRAY(SELECT place::text FROM advanced) AS places
  FROM queued
