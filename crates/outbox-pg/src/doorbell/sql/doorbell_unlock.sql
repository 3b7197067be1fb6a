-- Called by: Listener::unlock, when the holder wakes. $1 the OID of `events`, $2 channel, $3 payload.
-- The unlock takes effect immediately and the notification is sent at commit. Step 8 of the doorbell argument in
-- doorbell/mod.rs requires this order.
-- Index: none. Locks: releases the doorbell lock.
SELECT pg_advisory_unlock(1869968482, $1::bigint::oid::integer), pg_notify($2, $3)
