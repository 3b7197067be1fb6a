-- Called by: events::erase and events::count_copies, with a DELETE or a SELECT of the event type as {action} and
-- {returning}. $1 event IDs, $2 aggregate types, $3 aggregate ID. An empty or NULL filter matches everything.
-- Returns the number of events of each type. The type is bytes, because an SQL_ASCII database may hold invalid UTF-8.
-- Index: none. Locks: the deleted rows.
WITH copies AS (
  {action} FROM {schema}.{table}
   WHERE (cardinality($1::uuid[]) = 0 OR event_id = ANY ($1))
     AND (cardinality($2::text[]) = 0 OR aggregate_type = ANY ($2)) AND ($3::text IS NULL OR aggregate_id = $3)
  {returning}
)
SELECT convert_to(event_type, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name)
       AS event_type_bytes, count(*) AS events
  FROM copies GROUP BY event_type
