-- Called by: ServerFence::check. Fails with the text {replaced} unless the server's start time, encoded as in
-- identity.sql, is the hexadecimal {started}. An error lets the check share a message with the statements that it
-- guards. It comes from a cast, because RAISE would need the USAGE privilege on PL/pgSQL.
-- Index: none. Locks: none.
SELECT CASE encode(timestamptz_send(pg_postmaster_start_time()), 'hex')
         WHEN '{started}' THEN '0' ELSE '{replaced}'
       END::integer
