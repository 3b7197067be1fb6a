-- Called by: Producer::enqueue. RETURNING is avoided because it requires the SELECT privilege.
-- Index: none. Locks: RowExclusiveLock on events until the caller's transaction ends.
INSERT INTO {schema}.events
       (event_id, aggregate_type, aggregate_id, event_type, payload, content_type, headers, payload_bytes)
VALUES ($1::text::uuid, $2, $3, $4, nullif($5::text, '')::json, substr(nullif($6::text, ''), 2),
        nullif($7::text, '')::json, CASE WHEN $5 = '' THEN $8::bytea END)
