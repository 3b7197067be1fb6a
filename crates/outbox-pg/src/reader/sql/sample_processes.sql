-- Called by: a note, as its {processes}: those of the server itself. All are new after a crash.
-- Index: none; reads the sessions. Locks: none.
SELECT coalesce(array_agg(p.pid), '{}') FROM pg_stat_get_activity(NULL) AS p WHERE p.datid IS NULL
