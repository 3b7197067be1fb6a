-- Called by: migrate, after a lock timeout. Describes, for the error message, the three oldest transactions that hold a
-- lock on a table of schema $1 or its migration lock. Age and state appear only for sessions that this role can
-- inspect.
-- Index: none; reads system views. Locks: none.
SELECT coalesce('process ' || l.pid, 'prepared transaction ' || p.gid)
       || coalesce(' of user ' || coalesce(a.usename, p.owner), '')
       || coalesce(' (' || nullif(concat_ws(', ', nullif(a.application_name, ''), a.state), '') || ')', '')
       || ' uses ' || string_agg(DISTINCT coalesce(c.relname, 'the lock for migrations'), ', ')
       || coalesce(', open for ' || extract(epoch FROM clock_timestamp() - coalesce(a.xact_start, p.prepared))::bigint || ' s', '')
  FROM pg_locks AS l
  LEFT JOIN pg_class AS c
    ON l.locktype = 'relation' AND c.oid = l.relation AND c.relkind IN ('r', 'p')
   AND c.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $1)
  LEFT JOIN pg_stat_activity AS a ON a.pid = l.pid
  LEFT JOIN pg_prepared_xacts AS p
    ON l.pid IS NULL AND p.transaction IN (SELECT x.transactionid FROM pg_locks AS x
                                            WHERE x.pid IS NULL AND x.virtualtransaction = l.virtualtransaction)
 WHERE l.granted AND l.pid IS DISTINCT FROM pg_backend_pid()
   AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
   AND (c.oid IS NOT NULL
        OR l.locktype = 'advisory' AND l.objsubid = 1
           AND l.classid::bigint << 32 | l.objid::bigint = hashtextextended('outbox migrate ' || $1, 0))
 GROUP BY l.pid, p.gid, p.owner, p.prepared, a.usename, a.application_name, a.state, a.xact_start
 ORDER BY coalesce(a.xact_start, p.prepared)
 LIMIT 3
