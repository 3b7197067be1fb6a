-- Called by: identity.sql, as {processes}. Lists the server's background processes, all of which a crash replaces.
-- Index: none; reads the backend status array. Locks: none.
SELECT coalesce(array_agg(p.pid), '{}') FROM pg_stat_get_activity(NULL) AS p WHERE p.datid IS NULL
