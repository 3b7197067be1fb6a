-- Called by: queue_store_one.sql, as {advance}, if no positions are stored.
-- Index: none. Locks: none.
advanced AS (SELECT NULL::tid AS place FROM locked)
