-- Called by: Lane::read, before each forward read. Samples the sequence and then the lock holders; see the watermark
-- argument in reader/mod.rs. It shares a message with read_begin.sql but has its own transaction, so that the lock
-- holders are listed before the read's snapshot is taken.
-- Index: none; reads the sequence and the lock table, but not `events`.
-- Locks: RowExclusiveLock on the sequence, as for nextval().
--
-- The sequence must be read before the lock table. OFFSET 0 keeps the subquery from being flattened, and the LATERAL
-- subquery depends on its result. One pass over the lock table returns both the holders and their transaction IDs.
--
-- The `last_value` column is unreliable. Once every 32 IDs, nextval() temporarily stores a value 32 IDs ahead in the
-- row while it writes that value to the WAL, and a plain SELECT can see it. pg_sequence_last_value() waits for
-- nextval() to finish. It returns NULL until the first ID is allocated, and only then is the column used.
--
-- $1 is the table `events`. It is a parameter so that a cached plan cannot keep the OID of a replaced table.
-- `is_replica` detects a pooler that has moved the connection to a replica, which lists none of the primary's locks.
-- {processes} is sample_processes.sql, or an empty array if this backend has responded before. A crash would have ended
-- the backend, and listing the processes is a third of the statement's cost.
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
