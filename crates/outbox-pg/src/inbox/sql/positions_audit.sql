-- Called by: Positions::revise, for each jump of a position. $1 the action, $2 the range as JSON.
-- Index: none. Locks: the new row.
INSERT INTO {schema}.audit (action, filter, affected) VALUES ($1, $2::json, 1)
