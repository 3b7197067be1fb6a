-- Called by: dead_letters::size. Returns the total size in bytes of the headers and payloads that dead_letters_show.sql
-- returns for event ID $1.
-- Index: dead_letters_event_id. Locks: AccessShareLock.
SELECT coalesce(sum(bytes), 0)::bigint
  FROM (SELECT coalesce(octet_length(d.headers::text), 0)::bigint + coalesce(octet_length(d.payload::text), 0)
               + coalesce(octet_length(d.payload_bytes), 0) AS bytes
          FROM {schema}.dead_letters AS d
         WHERE d.event_id = $1
         ORDER BY d.died_at DESC
         LIMIT 100) AS bodies
