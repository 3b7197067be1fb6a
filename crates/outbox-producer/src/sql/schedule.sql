-- Called by: Producer::enqueue_at and Producer::enqueue_in. The event is due $10 microseconds after $9, which is 'now'
-- or 'epoch'. A past time is clamped to now, so that it is not reported as delivery lag.
-- Index: scheduled_event_id (unique). Locks: RowExclusiveLock on scheduled until the caller's transaction ends.
INSERT INTO {schema}.scheduled
       (event_id, aggregate_type, aggregate_id, event_type, payload, content_type, headers, payload_bytes, due_at)
VALUES ($1::text::uuid, $2, $3, $4, nullif($5::text, '')::json, substr(nullif($6::text, ''), 2),
        nullif($7::text, '')::json, CASE WHEN $5 = '' THEN $8::bytea END,
        greatest(CASE $9::text WHEN 'now' THEN clock_timestamp() ELSE timestamptz 'epoch' END
                 + $10::text::bigint * interval '1 microsecond', clock_timestamp()))
