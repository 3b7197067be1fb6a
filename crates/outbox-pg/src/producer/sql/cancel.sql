-- Caller: Outbox::cancel, in the business transaction. $1 the event id. Where a relay is just promoting the event, it waits
-- for the end of that and finds no row. A function, since a producer may delete no rows itself.
-- Index: scheduled_event_id. Locks: the row, held to the end of the transaction; a relay passes it by meanwhile.
SELECT {schema}.cancel($1)
