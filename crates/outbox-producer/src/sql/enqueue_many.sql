-- Called by: Producer::enqueue_many, once per chunk. Arrays avoid the protocol's limit of 65,535 parameters.
-- ORDER BY assigns row IDs in input order.
-- Index: none. Locks: RowExclusiveLock on events until the caller's transaction ends.
INSERT INTO {schema}.events
       (event_id, aggregate_type, aggregate_id, event_type, payload, content_type, headers, payload_bytes)
SELECT n.event_id::uuid, n.aggregate_type, n.aggregate_id, n.event_type, nullif(n.payload, '')::json,
       substr(nullif(n.content_type, ''), 2), nullif(n.headers, '')::json, CASE WHEN n.payload = '' THEN n.payload_bytes END
  FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::text[], $6::text[], $7::text[], $8::bytea[])
       WITH ORDINALITY
       AS n (event_id, aggregate_type, aggregate_id, event_type, payload, content_type, headers, payload_bytes, ordinal)
 ORDER BY n.ordinal
