-- A slot that outlived this table would retain WAL without being monitored.
DO $$
BEGIN
  IF EXISTS (SELECT FROM capture_position AS p JOIN pg_catalog.pg_replication_slots AS s ON s.slot_name = p.slot
              WHERE s.database = pg_catalog.current_database()) THEN
    RAISE 'capture still has a replication slot; run `outbox-relay wal drop` first';
  END IF;
END
$$;
DROP TABLE capture_position;
