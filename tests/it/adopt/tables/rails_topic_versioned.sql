-- Rails; the relay claims rows with no published_at through locked_at and then stamps published_at.
-- table: outbox_messages
-- event_id: id
-- aggregate_type: aggregate_type
-- aggregate_id: aggregate_id
-- event_type: topic
-- payload: payload
-- created_at: created_at
-- due_at: none
-- old_relay: --published published_at=now
CREATE TABLE outbox_messages (
  id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
  aggregate_id uuid,
  aggregate_type varchar,
  aggregate_version integer,
  attempts integer NOT NULL DEFAULT 0,
  created_at timestamp(6) NOT NULL,
  last_error text,
  locked_at timestamp(6),
  payload jsonb NOT NULL DEFAULT '{}',
  published_at timestamp(6),
  topic varchar NOT NULL,
  updated_at timestamp(6) NOT NULL
);
CREATE INDEX ON outbox_messages (aggregate_type, aggregate_id);
CREATE INDEX ON outbox_messages (locked_at);
CREATE INDEX ON outbox_messages (published_at, created_at);
CREATE INDEX ON outbox_messages (published_at);
INSERT INTO outbox_messages (id, aggregate_id, aggregate_type, aggregate_version, attempts, created_at, payload, published_at, topic, updated_at) VALUES
  ('f38be35c-a5e0-4df2-9fae-88b903205018', '929d0e3b-feaf-40c3-83aa-efffd871c437', 'Subscription', 1, 1, '2025-05-14 09:10:11.137', '{"subscription_id": "929d0e3b-feaf-40c3-83aa-efffd871c437", "subscription_state_version": 1, "invoice_id": "c9c2f873-edd7-4846-9fa6-9b543bd14b1a"}', '2025-05-14 09:10:13.137', 'invoice.created', '2025-05-14 09:10:13.137'),
  ('aa1dcb4e-f1ba-4754-9997-11d26a265266', 'e055937d-67ac-425a-a7f7-34314e2c7a39', 'Subscription', 1, 1, '2025-05-14 09:17:14.228', '{"subscription_id": "e055937d-67ac-425a-a7f7-34314e2c7a39", "subscription_state_version": 1, "invoice_id": "389f9dc9-a7b1-4f46-ab7f-1f70733d3e3a"}', '2025-05-14 09:17:16.228', 'invoice.created', '2025-05-14 09:17:16.228'),
  ('0fb526f8-33e3-4f5a-93ab-852609b2b13f', '929d0e3b-feaf-40c3-83aa-efffd871c437', 'Subscription', 2, 0, '2025-05-14 09:24:17.319', '{"subscription_id": "929d0e3b-feaf-40c3-83aa-efffd871c437", "subscription_state_version": 2, "reason": "customer_request"}', NULL, 'subscription.paused', '2025-05-14 09:24:17.319'),
  ('b0a8c1ed-6bcb-437c-bebf-ea762c4e7905', 'b80526cc-c0b9-47b6-8c1a-fac48b660a81', 'Subscription', 1, 0, '2025-05-14 09:31:20.410', '{"subscription_id": "b80526cc-c0b9-47b6-8c1a-fac48b660a81", "subscription_state_version": 1, "invoice_id": "8fae0fee-90f7-42b8-8289-a80a168ef7c7"}', NULL, 'invoice.created', '2025-05-14 09:31:20.410'),
  ('cca98c8f-db70-4c2d-b8e4-151cf6831186', 'e055937d-67ac-425a-a7f7-34314e2c7a39', 'Subscription', 2, 0, '2025-05-14 09:38:23.501', '{"subscription_id": "e055937d-67ac-425a-a7f7-34314e2c7a39", "subscription_state_version": 2, "reason": "customer_request"}', NULL, 'subscription.cancelled', '2025-05-14 09:38:23.501');
