-- Called by: Store::give_back. Releases buckets during a rebalance.
-- $1 route, $2 owner, $3 buckets, $4 their tokens.
-- Matching the tokens keeps a delayed call from releasing a bucket that this owner has since reacquired. Crash counts
-- are kept, because the owner may not have sent the event that crashed its predecessor yet.
-- Index: buckets_pkey. Locks: the updated rows.
UPDATE {schema}.buckets SET owner = NULL
 WHERE route = $1 AND owner = $2
   AND (bucket, token) IN (SELECT * FROM unnest($3::smallint[], $4::bigint[]))
