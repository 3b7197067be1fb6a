-- Caller: status. Events for later, counted up to $1. Reads at most $1 + 1 rows.
SELECT count(*) FROM (SELECT FROM {schema}.scheduled LIMIT $1 + 1) AS capped
