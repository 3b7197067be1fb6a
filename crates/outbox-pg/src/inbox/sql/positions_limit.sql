-- Called by: Positions::advance, after queue_lock.sql. $1 the subscription, $2 partitions, $3 their ends, $4 the age of
-- those ends in seconds. Moves back a position that lies beyond the end, because the partition was recreated. A position
-- that is newer than the end is kept, because another replica may have stored later messages.
-- Index: positions_pkey. Locks: the changed rows.
UPDATE {schema}.positions AS p SET stored_until = e.until::numeric[], missing_until = NULL
  FROM unnest($2::text[], $3::text[]) AS e (partition, until)
 WHERE p.subscription_id = $1 AND p.partition = e.partition AND p.stored_until > e.until::numeric[]
   AND p.seen_at < now() - make_interval(secs => $4)
