-- Called by: Lane::read, in one message with read_begin.sql, before the snapshot of each forward read. A transaction of
-- its own, since its list must be older than the snapshot.
-- Index: none; reads the sequence, the lock table and nothing of `events`.
-- Locks: RowExclusiveLock on the sequence, as everyone takes it who asks for an id.
--
-- `last_value` alone is no answer. Once in 32 ids nextval() writes to the WAL where the sequence will be in 32 more, and
-- has that in the row until it is written; who reads the row as a table's, at the right moment, believes it. The function
-- waits for nextval(). It returns NULL as long as no id was ever handed out, and only then the row holds still.
--
-- Ids up to `value` belong to one of the holders or are visible to every later snapshot: an INSERT holds
-- RowExclusiveLock on `events` from before it takes its id until after its commit is visible. The list must be made
-- after the value was read, all of it: hence a sub-select that OFFSET 0 keeps whole and a LATERAL that depends on it. One
-- walk through the lock table gives holders and xids. $1 is the table `events`, a parameter so that a plan that is kept holds
-- no number of a table that was replaced since. A replica lists none of the primary's holders, so its note would prove
-- nothing; a pooler may lead a connection there that began at the primary. {processes} are the server's own, or none where
-- the session has answered before: it would not have outlived a crash, and to list them is a third of the work.
SELECT s.value, pg_is_in_recovery() AS is_replica, pg_backend_pid() AS pid,
       extract(epoch FROM pg_postmaster_start_time())::text AS started,
       pg_relation_filenode(s.tableoid)::bigint AS sequence_file,
       {processes} AS processes,
       locks.holders, locks.xids
  FROM (SELECT coalesce(pg_sequence_last_value(tableoid), last_value - 1) AS value, tableoid
          FROM {schema}.events_id_seq
        OFFSET 0) AS s
 CROSS JOIN LATERAL
       (SELECT coalesce(array_agg(l.virtualtransaction::text) FILTER (WHERE l.locktype = 'relation'), '{}') AS holders,
               coalesce(array_agg(l.virtualtransaction::text || ' ' || l.transactionid::text)
                        FILTER (WHERE l.locktype = 'transactionid'), '{}') AS xids
          FROM pg_lock_status() AS l
         WHERE s.value IS NOT NULL AND l.granted
           AND (l.locktype = 'relation' AND l.mode = 'RowExclusiveLock'
                AND l.relation = $1::regclass
                AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
                OR l.locktype = 'transactionid' AND l.mode = 'ExclusiveLock')) AS locks
