-- NestJS with TypeORM; a cron reads rows with published = false, routes by message_name and deletes them without ever setting the flag.
-- table: outbox
-- event_id: id
-- aggregate_type: aggregate_name
-- aggregate_id: aggregate_id
-- event_type: message_name
-- payload: payload
-- created_at: created_at
-- due_at: none
-- old_relay: --delete-rows
CREATE TABLE outbox (
  id serial PRIMARY KEY,
  message_type text NOT NULL,
  reason text NOT NULL,
  payload jsonb NOT NULL DEFAULT '{}',
  created_at timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP(6),
  published boolean NOT NULL DEFAULT false,
  message_name text NOT NULL,
  aggregate_id text NOT NULL,
  aggregate_name text NOT NULL,
  context_name text NOT NULL,
  correlation_id text NOT NULL,
  compensation_event jsonb NOT NULL DEFAULT '{}'
);
INSERT INTO outbox (message_type, reason, payload, created_at, message_name, aggregate_id, aggregate_name, context_name, correlation_id) VALUES
  ('event', 'A customer placed the order', '{"orderId": "7bdad4c0-3ba8-41ba-b0f3-61d79819ef02"}', '2025-05-14 09:10:11.137', 'order-created', '7bdad4c0-3ba8-41ba-b0f3-61d79819ef02', 'Order', 'warehouse', '600acfe8-d373-47d6-91b9-cf2bf0a28824'),
  ('event', 'A customer placed the order', '{"orderId": "4a9b1f24-7967-4d16-a74f-0fee2eb7c4bd"}', '2025-05-14 09:17:14.228', 'order-created', '4a9b1f24-7967-4d16-a74f-0fee2eb7c4bd', 'Order', 'warehouse', 'ffb3e83b-d364-49e3-9c4b-563a0de7be86'),
  ('event', 'The order passed its checks', '{"orderId": "7bdad4c0-3ba8-41ba-b0f3-61d79819ef02"}', '2025-05-14 09:24:17.319', 'order-validated', '7bdad4c0-3ba8-41ba-b0f3-61d79819ef02', 'Order', 'warehouse', '88fc6626-b54b-4414-9128-9b36b7698757'),
  ('event', 'A courier accepted the offer', '{"orderId": "a1644007-c288-49c4-81d7-fb3606dc7b09"}', '2025-05-14 09:31:20.410', 'offer-taken', '78b94d18-7ec2-476e-bf3d-66dd1274955c', 'Offer', 'delivery', '7fa2068d-cd94-4093-a99c-839d3207ed35'),
  ('event', 'The order passed its checks', '{"orderId": "4a9b1f24-7967-4d16-a74f-0fee2eb7c4bd"}', '2025-05-14 09:38:23.501', 'order-validated', '4a9b1f24-7967-4d16-a74f-0fee2eb7c4bd', 'Order', 'warehouse', '946957b6-5ddc-4c4c-ab1c-2c03528c039b');
