-- Caller: Outbox::enqueue_at and Outbox::enqueue_in, in the business transaction. $9 when the event is due, in microseconds,
-- $10 whether they count from now; else from 1970. A time that has passed is now: the event would seem to have waited.
-- Index: scheduled_event_id, which is unique. Locks: RowExclusiveLock on scheduled, held to the end of the transaction.
INSERT INTO {schema}.scheduled
       (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, due_at)
VALUES ($1, $2, $3, $4, $5::text::json, $6, $7, $8::text::json,
        greatest(CASE WHEN $10::boolean THEN clock_timestamp() ELSE timestamptz 'epoch' END
                 + $9::bigint * interval '1 microsecond', clock_timestamp()))
