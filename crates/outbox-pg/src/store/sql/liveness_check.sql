-- Called by: CrashDetector::check. Finds relays that may have crashed. $1 this relay's lock key.
-- Returns no row unless this relay's liveness lock is held in this database. Otherwise returns this relay's marker,
-- "key/server start time/background PIDs", and the suspects, each as "ID/renewal time". A suspect is a relay whose lock
-- is missing although its marker was written since the server last started. The PIDs are needed because recovery from a
-- backend crash keeps the start time but replaces all background processes. The marker is matched as text, for the
-- reason given in standing.sql. Its key is cut out first, so that the costly pattern is matched only for a missing lock.
-- Index: none (one row per relay and route). Locks: AccessShareLock.
WITH held AS MATERIALIZED (
  SELECT objid::text AS key
    FROM pg_lock_status()
   WHERE locktype = 'advisory' AND classid = 1869968483 AND objsubid = 2 AND granted
     AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
), server AS (
  SELECT extract(epoch FROM pg_postmaster_start_time())::text AS started, array_agg(pid::text) AS processes
    FROM pg_stat_get_activity(NULL)
   WHERE datid IS NULL
)
SELECT concat_ws('/', $1::integer, server.started, array_to_string(server.processes, ',')),
       ARRAY(SELECT r.id::text || '/' || extract(epoch FROM r.renewed_at)::text
               FROM {schema}.relays AS r,
                    regexp_match(r.condition::text, '"liveness":"([0-9]+)/([0-9.]+)/([0-9,]+)"') AS marker
              WHERE split_part(split_part(r.condition::text, '"liveness":"', 2), '/', 1) NOT IN (SELECT key FROM held)
                AND r.renewed_at IS NOT NULL
                AND marker[2] = server.started AND string_to_array(marker[3], ',') && server.processes)
  FROM server
 WHERE $1::integer::text IN (SELECT key FROM held)
