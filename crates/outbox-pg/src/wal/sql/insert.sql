-- Called by: Writer::advance_and_insert and Backfill::copy, after advance.sql or backfill_permit.sql, which define the
-- query named permit. If that query returns a row, inserts the events in array order and returns one row. Otherwise
-- does nothing. An event is scheduled only if it is due over a second after both its creation and its commit, which
-- allows for rounding and for the service's clock. Any other event keeps its order.
-- Index: none. Locks: RowExclusiveLock on events.
captured AS NOT MATERIALIZED (
  SELECT n.event_id, n.aggregate_type, n.aggregate_id, n.event_type, n.payload, n.payload_bytes, n.content_type,
         n.headers, coalesce(n.created_at::timestamptz, c.committed_at) AS created_at, n.due_at::timestamptz AS due_at,
         n.due_at IS NOT NULL
           AND n.due_at::timestamptz > greatest(n.created_at::timestamptz, c.committed_at) + interval '1 s' AS is_later,
         n.place
    FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::text[], $6::text[], $7::text[], $8::bytea[],
                $9::uuid[], $10::bigint[], $11::text[]) WITH ORDINALITY
         AS n (aggregate_type, aggregate_id, event_type, payload, content_type, headers, created_at, payload_bytes,
               event_id, commit_time, due_at, place),
         LATERAL (SELECT timestamptz '2000-01-01 00:00+00' + n.commit_time * interval '1 microsecond') AS c (committed_at)
), inserted AS (
  INSERT INTO {schema}.events
         (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes, content_type, headers, created_at)
  SELECT event_id, aggregate_type, aggregate_id, event_type, payload::json, payload_bytes, content_type, headers::json,
         created_at
    FROM captured
   WHERE EXISTS (SELECT FROM permit) AND NOT is_later
   ORDER BY place
){insert_scheduled}
SELECT true FROM permit
