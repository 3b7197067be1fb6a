-- Called by: Receipts::look_up. $4 event IDs, $5 their fingerprints and $6 their derived IDs. Returns the indexes of the
-- events that consumer $1 has not received, or NULL, and how many of the others it received from $2 until $3, in
-- microseconds. OFFSET keeps the planner from repeating the lookups.
-- A fingerprint whose fourth part hashes a message comes from a mapping, which may have given the event another
-- aggregate or type. It matches by ID alone, as a missing one does.
-- $7 is the creation time of each event with the nil ID. Only an entry without a fingerprint, recorded since then, can
-- stand for such an event under that ID.
-- Index: the inbox's primary key. Locks: AccessShareLock.
SELECT array_agg(place - 1) FILTER (WHERE processed_at IS NULL) AS absent,
       count(*) FILTER (WHERE processed_at >= timestamptz 'epoch' + $2::bigint * interval '1 microsecond'
                          AND processed_at < timestamptz 'epoch' + $3::bigint * interval '1 microsecond')
         AS received_in_period
  FROM unnest($4::uuid[], $5::bytea[], $6::uuid[], $7::bigint[])
         WITH ORDINALITY AS n (id, fingerprint, derived_id, created_at, place),
       LATERAL (SELECT coalesce(
                  (SELECT p.processed_at FROM {schema}.processed_events AS p
                    WHERE p.consumer = $1 AND p.event_id = n.id
                      AND CASE WHEN n.created_at IS NULL
                               THEN (substr(p.fingerprint, 1, 16) = n.fingerprint
                                     OR substr(p.fingerprint, 13, 4) <> int4send(0)) IS NOT FALSE
                               ELSE p.fingerprint IS NULL
                                    AND p.processed_at >= timestamptz 'epoch' + n.created_at * interval '1 microsecond'
                          END
                    LIMIT 1),
                  (SELECT p.processed_at FROM {schema}.processed_events AS p
                    WHERE p.consumer = $1 AND p.event_id = n.derived_id LIMIT 1)) AS processed_at
                OFFSET 0) AS receipt
