-- Called by: wal::status. Returns whether this is a primary on which capture has left nothing. Planning observe.sql
-- costs far more, and every relay samples the status.
-- Index: none (one row). Locks: AccessShareLock.
SELECT NOT pg_is_in_recovery()
   AND NOT EXISTS (SELECT FROM {schema}.capture_position
                    WHERE state <> 'off' OR lsn <> '0/0' OR slot IS NOT NULL OR prefix IS NOT NULL)
