-- Called by: Writer::copy and Backfill::copy, after advance.sql or backfill_permit.sql, which define the query named
-- permit. If that query returns a row, inserts the events in array order and returns one row. Otherwise does nothing.
-- Index: none. Locks: RowExclusiveLock on events.
inserted AS (
  INSERT INTO {schema}.events
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)
  SELECT n.event_id, n.aggregate_type, n.aggregate_id, n.event_type, n.payload::json, n.payload_bytes, n.content_type,
         n.headers::json,
         coalesce(n.created_at::timestamptz, timestamptz '2000-01-01 00:00+00' + n.commit_time * interval '1 microsecond')
    FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::text[], $6::text[], $7::text[], $8::bytea[],
                $9::uuid[], $10::bigint[]) WITH ORDINALITY
         AS n (aggregate_type, aggregate_id, event_type, payload, content_type, headers, created_at, payload_bytes,
               event_id, commit_time, place)
   WHERE EXISTS (SELECT FROM permit)
   ORDER BY n.place
)
SELECT true FROM permit
