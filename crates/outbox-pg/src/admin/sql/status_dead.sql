-- Called by: status::dead_letters. Counts up to $1 + 1 dead letters. Needs the SELECT privilege only on the id column.
-- Index: dead_letters_pkey, or none. Locks: AccessShareLock.
SELECT count(*) FROM (SELECT id FROM {schema}.dead_letters LIMIT $1 + 1) AS capped
