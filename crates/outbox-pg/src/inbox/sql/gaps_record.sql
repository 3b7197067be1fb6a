-- Called by: Positions::record_gaps, after queue_lock.sql. $1 the subscription, $2 its name, $3 the partition, $4 and
-- $5 the lost range, $6 whether it certainly held messages. A partition has one gap, which grows until it is
-- acknowledged. It is uncertain once it includes messages that were received.
-- Index: positions_pkey. Locks: that row.
INSERT INTO {schema}.positions AS p
       (subscription_id, subscription, partition, stored_until, server, gap_from, gap_until, gap_is_certain, gap_found_at)
VALUES ($1, $2, $3, $4::numeric[], '', $4::numeric[], $5::numeric[], $6, now())
    ON CONFLICT (subscription_id, partition) DO UPDATE
   SET gap_from = least(p.gap_from, excluded.gap_from),
       gap_until = CASE WHEN p.gap_from IS NULL THEN excluded.gap_until ELSE greatest(p.gap_until, excluded.gap_until) END,
       gap_is_certain = $6 AND (p.gap_from IS NULL OR (p.gap_is_certain AND p.gap_until >= excluded.gap_from)),
       gap_found_at = coalesce(p.gap_found_at, now())
