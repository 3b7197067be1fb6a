-- Called by: verify::unpublished. Counts the pending events and the dead letters that match the filters of matches.sql,
-- by type. They were written before $9, and a dead letter failed since $8. verify_declare.sql covers replayed events.
-- The types are bytes, because an SQL_ASCII database may hold invalid UTF-8.
-- Index: none. Locks: AccessShareLock.
SELECT convert_to(aggregate_type, target) AS aggregate_type, convert_to(event_type, target) AS event_type, is_dead,
       count(*) AS events
  FROM (SELECT event_id, aggregate_type, aggregate_id, event_type, created_at, false AS is_dead FROM {schema}.events
         UNION ALL
        SELECT event_id, aggregate_type, aggregate_id, event_type, created_at, true FROM {schema}.dead_letters
         WHERE $8::bigint IS NULL OR died_at >= timestamptz 'epoch' + $8 * interval '1 microsecond') AS held,
       (SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name AS target) AS encoding
 WHERE ($3::uuid[] IS NULL OR event_id = ANY ($3::uuid[]))
   AND ($4::text[] IS NULL OR aggregate_type = ANY ($4))
   AND ($5::text IS NULL OR aggregate_id = $5)
   AND ($6::text[] IS NULL OR event_type = ANY ($6))
   AND {in_route}
   AND created_at < timestamptz 'epoch' + $9::bigint * interval '1 microsecond'
   AND NOT EXISTS (SELECT FROM {schema}.replay_order AS r WHERE r.event_id = held.event_id AND r.created_at = held.created_at)
 GROUP BY held.aggregate_type, held.event_type, is_dead, target
