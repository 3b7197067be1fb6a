-- Called by: Producer::cancel. Returns a row if event $1 was cancelled, so drivers only need to report a row count.
-- Calls a function because producers lack the DELETE privilege. Waits for a relay that is promoting the event.
-- Index: scheduled_event_id. Locks: the row until the caller's transaction ends; relays skip it meanwhile.
SELECT 1 WHERE {schema}.cancel($1::text::uuid)
