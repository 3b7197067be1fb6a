-- Called by: Store::take_more, after lock_config.sql. Locks this relay's lease, so that no other relay can delete it
-- before the acquisition commits. Returns no row if it is already deleted; buckets acquired then would count as free.
-- $1 owner ID.
-- Index: relays_pkey. Locks: the relay's row, FOR UPDATE.
SELECT true FROM {schema}.relays WHERE id = $1 FOR UPDATE
