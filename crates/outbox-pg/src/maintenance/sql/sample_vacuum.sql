-- Called by: Sampler. Returns the age, in transactions, of the oldest xmin that holds back vacuum in this database, or
-- 0. Sessions, replication slots and prepared transactions count. The second column is the number of dead rows in
-- events, from the statistics. The table is identified by its row type, because its name in a string literal would need
-- a second level of quoting.
-- Index: none; reads the functions behind the system views, whose joins are costly to plan. Locks: none.
SELECT coalesce(max(greatest(held.age, 0)), 0)::bigint AS oldest_xmin_age,
       pg_stat_get_dead_tuples((SELECT t.typrelid FROM pg_type AS t WHERE t.oid = pg_typeof(NULL::{schema}.events)))
         AS dead_rows
  FROM (SELECT age(backend_xmin) AS age FROM pg_stat_get_activity(NULL)
         WHERE pid <> pg_backend_pid()
           AND (datid IS NULL OR datid = (SELECT oid FROM pg_database WHERE datname = current_database()))
        UNION ALL
        SELECT age(xmin) FROM pg_get_replication_slots()
        UNION ALL
        SELECT age(transaction) FROM pg_prepared_xact()
         WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())) AS held
