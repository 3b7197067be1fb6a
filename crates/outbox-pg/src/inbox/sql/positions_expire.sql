-- Called by: Positions::advance, before it asks for a rewind. $1 the subscription, $2 the consumer. Deletes positions
-- that a release without them has left a week behind. The inbox may have forgotten the events that follow them, which
-- would then be handled twice. A running replica updates `seen_at` daily.
-- Index: positions_pkey, processed_events_processed_at. Locks: the deleted rows.
DELETE FROM {schema}.positions AS p
 WHERE subscription_id = $1 AND gap_from IS NULL AND seen_at < now() - interval '7 days'
   AND EXISTS (SELECT FROM {inbox}.processed_events AS e
                WHERE e.consumer = $2 AND e.processed_at > p.seen_at + interval '7 days')
