-- Called by: routes::backlog. Counts up to $1 pending events by aggregate type and event type. Half come from each end
-- of the table, so that one route's backlog does not hide newer unrouted events. The types are returned as bytes,
-- because invalid UTF-8 in an SQL_ASCII database would fail the statement.
-- The last column is the age of the oldest event whose aggregate waits for neither a retry nor an operator. It is in
-- microseconds, rounded to seconds.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT convert_to(aggregate_type, target) AS aggregate_type_bytes, convert_to(event_type, target) AS event_type_bytes,
       count(*) AS events,
       greatest(extract(epoch FROM now()) - extract(epoch FROM min(created_at) FILTER (
         WHERE isfinite(created_at) AND (aggregate_type, aggregate_id) NOT IN (
                SELECT aggregate_type, aggregate_id FROM {schema}.retries
                 WHERE blocked OR next_attempt_at > now() - interval '1 minute'
                 LIMIT $1))), 0)::bigint * 1000000 AS waited
  FROM ((SELECT id, aggregate_type, aggregate_id, event_type, created_at FROM {schema}.events ORDER BY id LIMIT $1 / 2)
        UNION
        (SELECT id, aggregate_type, aggregate_id, event_type, created_at FROM {schema}.events
          ORDER BY id DESC LIMIT $1 / 2)) AS sample,
       (SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name AS target) AS encoding
 GROUP BY aggregate_type, event_type, target
 ORDER BY count(*) DESC, aggregate_type, event_type
