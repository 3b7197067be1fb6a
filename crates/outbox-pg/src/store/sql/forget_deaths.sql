-- Called by: Store::forget_deaths. Resets the crash counts of buckets. The owner ID is unique to one lease, so matching
-- it fences the update.
-- $1 route, $2 owner, $3 buckets.
-- Index: buckets_pkey. Locks: the updated rows.
UPDATE {schema}.buckets SET deaths = 0 WHERE route = $1 AND owner = $2 AND bucket = ANY ($3::smallint[]) AND deaths > 0
