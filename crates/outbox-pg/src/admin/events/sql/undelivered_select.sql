-- Called by: events::discard and events::count_undelivered. Up to $2 events with ids above $1 and up to $19 that match
-- the selector in $3 to $18, with their stored sizes. Rows are not locked, because operators lack UPDATE on events.
-- The types are bytes, because an SQL_ASCII database may hold invalid UTF-8.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT e.id, e.event_id,
       coalesce(pg_column_size(e.payload), 0)::bigint + coalesce(pg_column_size(e.payload_bytes), 0)
       + coalesce(pg_column_size(e.headers), 0) AS bytes,
       convert_to(e.aggregate_type, encoding) AS aggregate_type_bytes,
       convert_to(e.event_type, encoding) AS event_type_bytes
  FROM {schema}.events AS e,
       (SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name) AS server (encoding)
 WHERE e.id > $1 AND e.id <= $19
   AND {event_matches}
   AND {in_route}
 ORDER BY e.id
 LIMIT $2
