-- Called by: routes::backlog. Counts up to $1 pending events by aggregate type and event type. Half come from each end
-- of the table, so that one route's backlog does not hide newer unrouted events. The types are returned as bytes,
-- because invalid UTF-8 in an SQL_ASCII database would fail the statement.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT convert_to(aggregate_type, target), convert_to(event_type, target), count(*)
  FROM ((SELECT id, aggregate_type, event_type FROM {schema}.events ORDER BY id LIMIT $1 / 2)
        UNION
        (SELECT id, aggregate_type, event_type FROM {schema}.events ORDER BY id DESC LIMIT $1 / 2)) AS sample,
       (SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name AS target) AS encoding
 GROUP BY aggregate_type, event_type, target
 ORDER BY count(*) DESC, aggregate_type, event_type
