-- Called by: operator::now. In microseconds since 1970. Index: none. Locks: none.
SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint
