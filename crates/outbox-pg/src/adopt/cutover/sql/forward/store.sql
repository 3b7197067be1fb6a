-- Called by: Cutover::new. Functions that write an event and find its row.
-- Index: none. Locks: none.

-- ==== Forwarding: store the event ====

-- Errors are not caught here: if the event cannot be stored, the service's INSERT must fail.
-- A due time up to a second ahead is no delay: rounding and the service's clock produce those, and scheduling the
-- event would let later ones overtake it.
-- created_at is named only if it is set, because producers do not have that privilege by default.
CREATE FUNCTION {cutover}.store(e {cutover}.cutover_pending) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  is_later constant boolean := e.due_at > greatest(e.created_at, clock_timestamp()) + interval '1 s';
BEGIN
  IF is_later AND e.created_at IS NULL THEN
    INSERT INTO cutover_scheduled (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes,
                                   content_type, headers, due_at)
    VALUES (e.event_id, e.aggregate_type, e.aggregate_id, e.event_type, e.payload, e.payload_bytes,
            e.content_type, e.headers, e.due_at) ON CONFLICT DO NOTHING;
  ELSIF is_later THEN
    INSERT INTO cutover_scheduled (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes,
                                   content_type, headers, due_at, created_at)
    VALUES (e.event_id, e.aggregate_type, e.aggregate_id, e.event_type, e.payload, e.payload_bytes,
            e.content_type, e.headers, e.due_at, e.created_at) ON CONFLICT DO NOTHING;
  ELSIF e.created_at IS NULL THEN
    INSERT INTO cutover_events (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes,
                                content_type, headers)
    VALUES (e.event_id, e.aggregate_type, e.aggregate_id, e.event_type, e.payload, e.payload_bytes,
            e.content_type, e.headers);
  ELSE
    INSERT INTO cutover_events (event_id, aggregate_type, aggregate_id, event_type, payload, payload_bytes,
                                content_type, headers, created_at)
    VALUES (e.event_id, e.aggregate_type, e.aggregate_id, e.event_type, e.payload, e.payload_bytes,
            e.content_type, e.headers, e.created_at);
  END IF;
END $$;

-- Returns where this transaction's last update of a row is, given the place of an earlier version.
-- Fails under row security, because the caller could not tell a hidden row from a deleted one.
CREATE FUNCTION {cutover}.latest(part regclass, place tid) RETURNS tid LANGUAGE plpgsql AS $$
BEGIN
  IF row_security_active(part) THEN
    RAISE 'row security hides rows of % from %, which forwards them to the outbox', part, current_user
      USING HINT = 'Give that role BYPASSRLS, or do not force row security on the table.';
  END IF;
  RETURN currtid2(part::text, place);
END $$;
