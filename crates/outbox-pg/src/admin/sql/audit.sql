-- Called by: what operators do, in the same transaction. $1 what was done, $2 the filter as JSON, $3 how many, $4 why,
-- $5 the user of the operating system. `who` and `done_at` are the database's. Index: none. Locks: the new row.
INSERT INTO {schema}.audit (os_user, action, filter, affected, reason) VALUES ($5, $1, $2::json, $3, $4)
