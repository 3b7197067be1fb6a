-- Called by: Queue::is_set_up. Returns whether setup.sql has run. $1 the outbox's schema.
-- Index: catalogs only. Locks: AccessShareLock on the sequence.
SELECT last_value >= {first_live_id} - 1
       AND EXISTS (SELECT FROM pg_attribute AS a
                     JOIN pg_class AS c ON c.oid = a.attrelid JOIN pg_namespace AS n ON n.oid = c.relnamespace
                    WHERE n.nspname = $1 AND c.relname = 'config_in_force' AND a.attname = 'queues')
  FROM {queue}.events_id_seq
