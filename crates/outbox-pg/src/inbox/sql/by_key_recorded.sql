-- Called by: KeyOrdering::record. Returns whether all the rows $1 exist.
-- Index: the primary key. Locks: AccessShareLock.
SELECT count(*) = cardinality($1::text[]) FROM {schema}.ordered_by_key WHERE consumer = ANY ($1::text[])
