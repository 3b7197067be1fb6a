-- Called by: Doorbell, when it was rung or has found work. $1 number of the table events, $2 channel, $3 what it says. First
-- the unlock, which takes effect at once, then the notification of the relays that slept under this key, sent with the
-- commit: the other way round one of them could look, see the key still held, and sleep on.
SELECT pg_advisory_unlock(1869968482, $1::bigint::oid::integer), pg_notify($2, $3)
