-- Called by: Publications::open. Declares a cursor over the published events that match the filters of history_find.sql,
-- and over the replayed ones that are pending or dead. A replay must not move an event out of the period, so the
-- creation time stands in for its first publication. Only the payload of an event with the nil ID is read.
-- Index: none. Partitions before $8 are pruned. Locks: AccessShareLock.
DECLARE publications NO SCROLL CURSOR FOR
SELECT event_id, aggregate_type, aggregate_id, event_type, (extract(epoch FROM published_at) * 1000000)::bigint,
       (extract(epoch FROM first_at) * 1000000)::bigint, (extract(epoch FROM created_at) * 1000000)::bigint,
       CASE WHEN event_id = '00000000-0000-0000-0000-000000000000'
            THEN coalesce(payload_bytes, convert_to(payload::text, 'UTF8')) ELSE '' END
  FROM (SELECT event_id, aggregate_type, aggregate_id, event_type, published_at, r.created_at AS first_at,
               created_at, payload, payload_bytes
          FROM {schema}.history LEFT JOIN {schema}.replay_order AS r USING (event_id, created_at)
         UNION ALL
        SELECT event_id, aggregate_type, aggregate_id, event_type, clock_timestamp(), created_at,
               created_at, payload, payload_bytes
          FROM {schema}.events JOIN {schema}.replay_order USING (event_id, created_at)
         UNION ALL
        SELECT event_id, aggregate_type, aggregate_id, event_type, clock_timestamp(), created_at,
               created_at, payload, payload_bytes
          FROM {schema}.dead_letters JOIN {schema}.replay_order USING (event_id, created_at)) AS sent
 WHERE ($3::uuid[] IS NULL OR event_id = ANY ($3::uuid[]))
   AND ($4::text[] IS NULL OR aggregate_type = ANY ($4))
   AND ($5::text IS NULL OR aggregate_id = $5)
   AND ($6::text[] IS NULL OR event_type = ANY ($6))
   AND {in_route}
   AND ($8::bigint IS NULL OR published_at >= timestamptz 'epoch' + $8 * interval '1 microsecond')
   AND ($9::bigint IS NULL OR coalesce(first_at, published_at) < timestamptz 'epoch' + $9 * interval '1 microsecond')
