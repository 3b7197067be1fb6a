-- Called by: Doorbell, once for each listening session and when that has been idle. $1 schema. The number of the table
-- events, from which come the key and the channel that the trigger uses, and whether the trigger is there and fires for
-- ordinary sessions. One without a condition is of an earlier version and rings elsewhere. No row when events is not there.
-- Index: catalogs only. Locks: none.
SELECT c.oid::bigint AS events,
       EXISTS (SELECT FROM pg_trigger AS t
                WHERE t.tgrelid = c.oid AND t.tgname = 'outbox_doorbell' AND t.tgenabled IN ('O', 'A')
                  AND t.tgqual IS NOT NULL) AS rings
  FROM pg_namespace AS n
  JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = 'events'
 WHERE n.nspname = $1
