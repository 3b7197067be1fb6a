-- Called by: HandledTypes::expire. Marks the type in $1 and $2 as last handled before any consumer's longest wait.
-- Index: the primary key. Locks: that row.
UPDATE {schema}.handled_types SET seen_at = least(seen_at, now() - interval '31 days')
 WHERE aggregate_type = $1 AND event_type = $2
RETURNING true
