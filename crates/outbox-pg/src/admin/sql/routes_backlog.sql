-- Called by: routes::backlog. Counts the $1 oldest pending events by the two types that routes match on.
-- They are returned as bytes, because invalid UTF-8 in an SQL_ASCII database would fail the statement.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT convert_to(aggregate_type, target), convert_to(event_type, target), count(*)
  FROM (SELECT aggregate_type, event_type FROM {schema}.events ORDER BY id LIMIT $1) AS oldest,
       (SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name AS target) AS encoding
 GROUP BY aggregate_type, event_type, target
 ORDER BY count(*) DESC, aggregate_type, event_type
