-- Called by: events::erase and events::count_copies, with a DELETE or a count as {action}. $1 event IDs, $2 aggregate
-- type, $3 aggregate ID. An empty or NULL filter matches everything.
-- Index: none. Locks: the deleted rows.
{action} FROM {schema}.{table}
 WHERE (cardinality($1::uuid[]) = 0 OR event_id = ANY ($1))
   AND ($2::text IS NULL OR aggregate_type = $2) AND ($3::text IS NULL OR aggregate_id = $3)
