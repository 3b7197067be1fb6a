-- Called by: ServerFence::check. Ends the transaction unless the server's start time, encoded as in identity.sql, is
-- the hexadecimal {started}. Raising an error lets the check share a message with the statements that it guards.
-- Index: none. Locks: none.
DO $$ BEGIN
  IF encode(timestamptz_send(pg_postmaster_start_time()), 'hex') <> '{started}' THEN
    RAISE 'the database server was restarted or replaced' USING ERRCODE = 'OB001';
  END IF;
END $$
