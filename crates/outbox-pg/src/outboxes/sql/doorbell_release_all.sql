-- Called by: Listener::hand_over. $1 the OIDs of `events` tables, $2 payload. Tells other processes to probe these
-- outboxes, whichever process held their locks.
-- Index: none. Locks: releases all doorbell locks.
SELECT pg_notify('outbox_' || events, $2) FROM pg_advisory_unlock_all() AS unlocked, unnest($1::bigint[]) AS events
