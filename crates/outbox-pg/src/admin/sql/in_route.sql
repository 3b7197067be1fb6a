-- Called by: Selector::sql, as the condition {in_route}. Matches the events of one route, or the unrouted events.
-- $13 to $18 are the LIKE patterns of `Matching`, as in read_forward_matching.sql, or NULL to match every event.
-- Index: none. Locks: none.
($13::text[] IS NULL
 OR (aggregate_type LIKE ANY ($13::text[]) AND event_type LIKE ANY ($14::text[])
     AND NOT aggregate_type LIKE ANY ($15::text[]) AND NOT event_type LIKE ANY ($16::text[])
     AND NOT EXISTS (SELECT FROM unnest($17::text[], $18::text[]) AS earlier (a, e)
                      WHERE aggregate_type LIKE earlier.a AND event_type LIKE earlier.e)))
