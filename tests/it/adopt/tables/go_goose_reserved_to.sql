-- Go with pgx and goose; the relay takes unprocessed rows whose reservation is absent or expired and sets processed.
-- table: outbox
-- event_id: id
-- aggregate_type: none
-- aggregate_id: payload.order_id
-- event_type: event_type
-- payload: payload
-- created_at: created_at
-- due_at: none
-- old_relay: --published processed=true
CREATE TABLE outbox (
  id uuid PRIMARY KEY,
  event_type text NOT NULL,
  payload jsonb NOT NULL,
  created_at timestamp NOT NULL DEFAULT now(),
  processed boolean NOT NULL DEFAULT false,
  reserved_to timestamp DEFAULT NULL
);
INSERT INTO outbox (id, event_type, payload, created_at, processed, reserved_to) VALUES
  ('46141cf6-c798-4564-af33-107dd992369c', 'order.payments', '{"order_id": "1e4d9514-b11e-4c7a-945f-28a1e0dd6832", "user_id": "39ae678d-515b-4b07-843d-65ec0db41c81", "amount": 1500}', '2025-05-14 09:10:11.137', true, '2025-05-14 09:10:41.137'),
  ('c0bcd123-2b0e-4f36-baae-e04a588ae9ae', 'order.payments', '{"order_id": "2634511d-ea11-4928-8404-12efe5779353", "user_id": "f1fe34e4-f630-4319-9977-5ab3d930f04c", "amount": 1750}', '2025-05-14 09:17:14.228', true, '2025-05-14 09:17:44.228'),
  ('c57c8dc9-78ed-4afe-9f71-77c5e64eeeed', 'order.payments', '{"order_id": "1e4d9514-b11e-4c7a-945f-28a1e0dd6832", "user_id": "39ae678d-515b-4b07-843d-65ec0db41c81", "amount": 1500}', '2025-05-14 09:24:17.319', false, NULL),
  ('677640ad-e2f5-433f-85ab-ee9a87b50493', 'order.payments', '{"order_id": "86b0a47c-4681-4037-b850-bc8df6bbb147", "user_id": "39ae678d-515b-4b07-843d-65ec0db41c81", "amount": 2000}', '2025-05-14 09:31:20.410', false, NULL);
