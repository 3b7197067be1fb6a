-- Kotlin Spring with Liquibase; the relay sends every row to its topic and deletes it.
-- table: outbox
-- event_id: id
-- aggregate_type: none
-- aggregate_id: aggregate_id
-- event_type: topic
-- payload: payload
-- created_at: none
-- due_at: none
-- old_relay: --delete-rows
CREATE TABLE outbox (
  id uuid PRIMARY KEY,
  aggregate_id uuid NOT NULL,
  topic varchar(255) NOT NULL,
  payload text NOT NULL
);
INSERT INTO outbox (id, aggregate_id, topic, payload) VALUES
  ('129d9ca5-3743-49d5-bc1d-d3d8d74ec826', '9573164a-9eeb-4203-b0f2-b5d2a7977bac', 'payment-transaction-started', '{"id": "9573164a-9eeb-4203-b0f2-b5d2a7977bac", "amount": 120, "currency": "EUR", "status": "PENDING"}'),
  ('79a5c140-bb7a-4441-9c36-7095b9eabb84', '96772783-c8c8-4276-9eac-708b0f3b5607', 'payment-transaction-started', '{"id": "96772783-c8c8-4276-9eac-708b0f3b5607", "amount": 155, "currency": "EUR", "status": "PENDING"}'),
  ('04bee4f7-ab81-4e96-8e24-341020003f96', '9573164a-9eeb-4203-b0f2-b5d2a7977bac', 'payment-transaction-completed', '{"id": "9573164a-9eeb-4203-b0f2-b5d2a7977bac", "amount": 120, "currency": "EUR", "status": "COMPLETED"}'),
  ('24c23874-e9c8-4380-9943-aaf51faf3b70', '48266838-ddec-4d4f-aebe-b44008731892', 'payment-transaction-started', '{"id": "48266838-ddec-4d4f-aebe-b44008731892", "amount": 190, "currency": "EUR", "status": "PENDING"}'),
  ('2d808c68-fae1-4a66-a69c-9cfdb058928d', '96772783-c8c8-4276-9eac-708b0f3b5607', 'payment-transaction-completed', '{"id": "96772783-c8c8-4276-9eac-708b0f3b5607", "amount": 155, "currency": "EUR", "status": "COMPLETED"}');
