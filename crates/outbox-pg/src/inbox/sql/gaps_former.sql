-- Called by: Positions::record_former. Records a possible gap for a subscription that the consumer has left, unless one
-- was recorded since its last claim. The gap has a row of its own, because not every broker has positions.
-- $1 the row's ID, $2 its name, $3 the time of the last claim in microseconds.
-- Index: positions_pkey. Locks: that row.
WITH recorded AS (
  INSERT INTO {schema}.positions AS p
         (subscription_id, partition, subscription, stored_until, server,
          gap_from, gap_until, gap_is_certain, gap_found_at)
  VALUES ($1, '*', $2, ARRAY[0], '', ARRAY[0], ARRAY[0], false, now())
      ON CONFLICT (subscription_id, partition) DO UPDATE
     SET gap_from = excluded.gap_from, gap_is_certain = false, gap_found_at = coalesce(p.gap_found_at, now()),
         seen_at = now()
   WHERE extract(epoch FROM p.seen_at) * 1000000 < $3::bigint
  RETURNING subscription
)
INSERT INTO {schema}.audit (action, filter, affected)
SELECT 'possible-gap', json_build_object('subscription', subscription), 1 FROM recorded
