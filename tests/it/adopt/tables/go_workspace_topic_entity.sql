-- Multi-tenant Go service with row-level security; the relay sends rows with no published_at to Redis Streams and stamps it.
-- table: event_outbox
-- event_id: id
-- aggregate_type: none
-- aggregate_id: entity_id
-- event_type: topic
-- payload: payload
-- created_at: created_at
-- due_at: none
-- old_relay: --published published_at=now
CREATE TABLE event_outbox (
  id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
  workspace_id uuid NOT NULL,
  topic text NOT NULL,
  entity_id uuid NOT NULL,
  payload jsonb NOT NULL DEFAULT '{}',
  created_at timestamptz NOT NULL DEFAULT now(),
  published_at timestamptz
);
CREATE INDEX ON event_outbox (created_at) WHERE published_at IS NULL;
INSERT INTO event_outbox (id, workspace_id, topic, entity_id, payload, created_at, published_at) VALUES
  ('469f981f-c0f0-49ee-8687-df3dd010138c', 'ab5a2d85-40a3-4276-a897-aeac7bdd376d', 'deal.created', 'b391da20-8846-44f9-9df2-a886af9b7e9f', '{"deal_id": "b391da20-8846-44f9-9df2-a886af9b7e9f"}', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:12.137+00'),
  ('d4f331d4-317a-4ad9-8d92-01db85c00c97', 'ab5a2d85-40a3-4276-a897-aeac7bdd376d', 'offer.created', '294d76ac-b129-4e2a-9295-7c5a45bbd4d9', '{"offer_id": "294d76ac-b129-4e2a-9295-7c5a45bbd4d9"}', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:15.228+00'),
  ('48981204-480a-498b-924b-bf12aa38930f', 'ab5a2d85-40a3-4276-a897-aeac7bdd376d', 'deal.stage_changed', 'b391da20-8846-44f9-9df2-a886af9b7e9f', '{"deal_id": "b391da20-8846-44f9-9df2-a886af9b7e9f"}', '2025-05-14 09:24:17.319+00', NULL),
  ('4ad191d5-da79-4819-ad20-c5d44032fb0d', 'ab5a2d85-40a3-4276-a897-aeac7bdd376d', 'organization.created', 'cda17d22-3ef6-416e-b01e-0ae4e76e9569', '{"organization_id": "cda17d22-3ef6-416e-b01e-0ae4e76e9569"}', '2025-05-14 09:31:20.410+00', NULL),
  ('113ffafb-17ac-464a-8930-f8474545c66f', 'ab5a2d85-40a3-4276-a897-aeac7bdd376d', 'offer.sent', '294d76ac-b129-4e2a-9295-7c5a45bbd4d9', '{"offer_id": "294d76ac-b129-4e2a-9295-7c5a45bbd4d9"}', '2025-05-14 09:38:23.501+00', NULL);
ALTER TABLE event_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY by_workspace ON event_outbox USING (workspace_id::text = current_setting('app.workspace_id', true));
