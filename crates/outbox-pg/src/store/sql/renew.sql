-- Called by: Store::renew. Extends a lease, and returns whether the route has another relay and whether it is paused.
-- Returns no row if another relay has deleted the lease.
-- $1 owner ID, $2 lease in seconds, $3 the relay's condition as JSON, $4 whether it has yielded its buckets.
--
-- A relay is new for the first third of its lease. Each later renewal makes it active for half a lease, and it renews
-- at least three times per lease. A crash-looping relay therefore never takes a share from the others. A relay that
-- has yielded is not active either.
--
-- Index: relays_pkey. Locks: the relay's row.
UPDATE {schema}.relays AS own
   SET lease_end = clock_timestamp() + make_interval(secs => $2), renewed_at = clock_timestamp(),
       condition = $3::text::json,
       shares_until = CASE WHEN $4 THEN NULL
                           WHEN shares_until IS NOT NULL
                             OR clock_timestamp() >= started_at + make_interval(secs => $2 / 3)
                           THEN clock_timestamp() + make_interval(secs => $2 / 2) END
 WHERE id = $1
RETURNING (SELECT count(*) > 1 FROM {schema}.relays WHERE route = own.route),
          EXISTS (SELECT FROM {schema}.config_in_force WHERE paused_routes ? own.route)
