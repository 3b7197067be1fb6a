-- Called by: operator::audit, in the transaction of the change. Appends an audit record. The database sets `who` and
-- `done_at`.
-- $1 action, $2 filter as JSON, $3 number affected, $4 reason, $5 actor.
-- Index: none. Locks: the new row.
INSERT INTO {schema}.audit (os_user, action, filter, affected, reason) VALUES ($5, $1, $2::json, $3, $4)
