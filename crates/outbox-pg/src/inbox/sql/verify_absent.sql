-- Called by: Receipts::absent. Returns the IDs in $2 that consumer $1 has not received. OFFSET keeps the planner from
-- reading the whole inbox for each page.
-- Index: the inbox's primary key. Locks: AccessShareLock.
SELECT id FROM unnest($2::uuid[]) AS id
 WHERE NOT EXISTS (SELECT FROM {schema}.processed_events WHERE consumer = $1 AND event_id = id OFFSET 0)
