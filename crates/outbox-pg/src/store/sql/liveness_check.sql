-- Called by: CrashDetector::check. $1 this relay's key. Returns no row unless its lock is held in this database.
-- Returns this relay's marker, "key/start time/processes", and the relays whose marker is from this run of the server but
-- whose lock is missing, each as "id/renewal time". The marker is matched as text, for the reason given in renew.sql.
-- Recovery from a backend crash keeps the server's start time but replaces all of its background processes.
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
              WHERE marker[1] NOT IN (SELECT key FROM held) AND r.renewed_at IS NOT NULL
                AND marker[2] = server.started AND string_to_array(marker[3], ',') && server.processes)
  FROM server
 WHERE $1::integer::text IN (SELECT key FROM held)
