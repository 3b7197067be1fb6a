-- enqueue for jsonb arguments. An overload would make calls with untyped literals ambiguous.
CREATE FUNCTION enqueue_jsonb(
  aggregate_type text,
  aggregate_id   text,
  event_type     text,
  payload        jsonb,
  headers        jsonb DEFAULT NULL,
  event_id       uuid DEFAULT NULL
) RETURNS uuid LANGUAGE sql VOLATILE
RETURN enqueue(aggregate_type, aggregate_id, event_type, payload::json, headers::json, event_id);
