-- NestJS with Drizzle; a cron locks rows with no processed_at, publishes them and stamps processed_at.
-- table: outbox_messages
-- event_id: id
-- aggregate_type: none
-- aggregate_id: event_data.userId
-- event_type: event_type
-- payload: event_data
-- created_at: created_at
-- due_at: none
-- old_relay: --published processed_at=now
CREATE TABLE outbox_messages (
  id uuid PRIMARY KEY,
  event_type text NOT NULL,
  event_data jsonb NOT NULL,
  created_at timestamptz NOT NULL DEFAULT now(),
  processed_at timestamptz
);
INSERT INTO outbox_messages (id, event_type, event_data, created_at, processed_at) VALUES
  ('1f7fff77-d45b-4dfb-bb08-cd119ca9c914', 'user_created', '{"userId": "ee9ce484-ec03-4c5f-a638-0fd3ae83b889", "name": "member-40"}', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:12.137+00'),
  ('9f283bbf-4789-4f0d-b4e4-9e2ede71f58c', 'user_created', '{"userId": "48b0891f-4ec9-44e9-b48b-6bdde7fc83d2", "name": "member-41"}', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:15.228+00'),
  ('67362deb-4da0-428d-aaa7-8b5c965f23de', 'user_renamed', '{"userId": "ee9ce484-ec03-4c5f-a638-0fd3ae83b889", "name": "member-42"}', '2025-05-14 09:24:17.319+00', NULL),
  ('d9d3be82-b10a-42c3-bdd2-7234cc286f11', 'user_created', '{"userId": "6134d256-da9b-4a34-824c-e0d226d98b37", "name": "member-43"}', '2025-05-14 09:31:20.410+00', NULL),
  ('78496626-8008-48c2-98fb-06e33d32382f', 'user_renamed', '{"userId": "48b0891f-4ec9-44e9-b48b-6bdde7fc83d2", "name": "member-44"}', '2025-05-14 09:38:23.501+00', NULL);
