-- Called by: LocalQueue::take_redriven, after queue_lock.sql. If row $1 still exists, removes the oldest undecodable
-- messages that were redriven, up to 500 or about $2 bytes. Returns them in order.
-- Index: events_pkey, retries_pkey. Locks: the deleted rows; retries first, as in
-- queue_complete.sql.
WITH page AS (
  SELECT id FROM (SELECT id, sum(size) OVER (ORDER BY id) - size AS before
                    FROM (SELECT id, coalesce(octet_length(payload_bytes), 0) AS size FROM {schema}.events
                           WHERE CASE WHEN aggregate_type = 'undecodable' AND event_type = 'undecodable'
                                      THEN headers -> 'outbox-defect' IS NULL END
                             AND EXISTS (SELECT FROM {schema}.events WHERE id = $1)
                           ORDER BY id LIMIT 500) AS oldest) AS sized
   WHERE before < $2
), tried AS (
  DELETE FROM {schema}.retries WHERE id = ANY (ARRAY(SELECT id FROM page)) RETURNING id
), taken AS (
  DELETE FROM {schema}.events WHERE (SELECT count(*) FROM tried) >= 0 AND id = ANY (ARRAY(SELECT id FROM page))
  RETURNING id, headers, payload_bytes
)
SELECT coalesce(headers::text, '{}') AS headers, coalesce(payload_bytes, '') AS body FROM taken ORDER BY id
