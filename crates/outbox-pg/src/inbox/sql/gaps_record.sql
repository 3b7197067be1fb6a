-- Called by: Positions::revise, after positions_write.sql. $1 the subscription, $2 the partition, $3 and $4 the range, $5
-- whether it certainly held unread messages. A partition has one gap, which grows until it is acknowledged.
-- Index: positions_pkey. Locks: that row.
UPDATE {schema}.positions
   SET gap_from = least(gap_from, $3::numeric[]),
       gap_until = CASE WHEN gap_from IS NULL THEN $4::numeric[] ELSE greatest(gap_until, $4::numeric[]) END,
       gap_is_certain = $5 OR gap_is_certain IS TRUE, gap_found_at = coalesce(gap_found_at, now())
 WHERE subscription_id = $1 AND partition = $2
