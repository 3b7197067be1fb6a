-- Called by: Outbox::enqueued and Outbox::pending, in tests of services. $1 whether only events of the open transaction are
-- wanted, $2 most rows.
-- Index: events_pkey, from the beginning; with $1 it goes through the whole table. Locks: AccessShareLock.
--
-- A row that is visible although the transaction that wrote it is in progress is our own, savepoints included: each has an id
-- of its own, above that of its transaction. xmin has the lower half of such an id; the rest is the transaction's.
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
