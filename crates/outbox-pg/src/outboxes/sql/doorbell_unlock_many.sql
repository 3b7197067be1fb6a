-- Called by: Listener::unlock. $1 the OIDs of `events` tables, $2 payload. Like doorbell_unlock.sql, for several.
-- Index: none. Locks: releases the doorbell locks.
SELECT pg_advisory_unlock(1869968482, events::oid::integer), pg_notify('outbox_' || events, $2)
  FROM unnest($1::bigint[]) AS events
