-- Called by: Store::settle, when the ids lie close together. $1 their event ids, each in the place of its id, $2 the lowest id,
-- $3 the highest. In the place of an id between them that is to stay there is an event id that no event has.
-- Index: events_pkey from $2 to $3. Locks: RowExclusiveLock, the rows themselves.
-- One walk along the index instead of a search for each id, and a place that is computed instead of one that is looked for:
-- together half of what a settle costs otherwise.
DELETE FROM {schema}.events
 WHERE id BETWEEN $2 AND $3
   AND uuid_send(event_id) = substr($1::bytea, ((id - $2) * 16 + 1)::integer, 16)
