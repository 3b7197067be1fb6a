-- Async SQLAlchemy saga step; a loop publishes rows with processed = false under their routing key and sets processed.
-- table: outbox
-- event_id: payload.event_id | id
-- aggregate_type: none
-- aggregate_id: payload.order_id
-- event_type: event_type
-- payload: payload
-- created_at: none
-- due_at: none
-- old_relay: --published processed=true --pending processed=false
CREATE TABLE outbox (
  id serial PRIMARY KEY,
  event_type varchar NOT NULL,
  routing_key varchar NOT NULL,
  payload jsonb NOT NULL,
  processed boolean
);
CREATE INDEX ON outbox (id);
INSERT INTO outbox (event_type, routing_key, payload, processed) VALUES
  ('delivery.process', 'delivery.events', '{"order_id": "3f0afd27-ba20-40f9-8689-aff9c4304ec5", "event_id": "1057f1ce-7d54-4618-af2a-4a3db0821e87"}', true),
  ('delivery.process', 'delivery.events', '{"order_id": "0b55b8d3-2fab-42d9-b9ca-9d5a62c238cc", "event_id": "0a4152ec-b885-4190-89b7-f032915debc5"}', true),
  ('order.rollback', 'order.events', '{"order_id": "3f0afd27-ba20-40f9-8689-aff9c4304ec5", "event_id": "46ceff51-2e3a-4fc4-9e94-3aff308ec254"}', false),
  ('delivery.process', 'delivery.events', '{"order_id": "82a2b06d-9620-4a21-93cc-9dc886e5943d", "event_id": "a8a19647-c10e-4f69-965b-1d787c0553e6"}', false),
  ('order.rollback', 'order.events', '{"order_id": "0b55b8d3-2fab-42d9-b9ca-9d5a62c238cc", "event_id": "db35b6b3-da74-4a41-af76-2d11cd845d42"}', false);
