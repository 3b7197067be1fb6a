-- Called by: Outbox::enqueued and Outbox::pending, in application tests. Lists undelivered events in order.
-- $1 whether to return only the current transaction's events, $2 maximum rows.
--
-- A visible row whose inserting transaction is still in progress must belong to this transaction or one of its
-- subtransactions. Subtransaction IDs are higher than the top-level ID. xmin holds only the low 32 bits, so the full ID
-- is reconstructed from its distance to the top-level ID.
--
-- Index: events_pkey from the start; with $1, the whole table is scanned. Locks: AccessShareLock.
SELECT e.id, e.event_id, e.aggregate_type, e.aggregate_id, e.event_type, e.payload, e.payload_bytes, e.content_type,
       e.headers, e.created_at, e.bucket, 0::bigint AS key, NULL::int AS attempts
  FROM {schema}.events AS e,
       LATERAL (SELECT pg_current_xact_id_if_assigned()::text::bigint AS ours) AS t,
       LATERAL (SELECT (e.xmin::text::bigint - t.ours % 4294967296 + 4294967296) % 4294967296 AS later) AS x
 WHERE CASE WHEN NOT $1 THEN true
            WHEN t.ours IS NULL OR x.later >= 2147483648 THEN false
            ELSE pg_xact_status((t.ours + x.later)::text::xid8) = 'in progress' END
 ORDER BY e.id
 LIMIT $2
