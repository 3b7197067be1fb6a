-- Multi-tenant Rails with an event store; the relay sends pending rows to Kafka and sets status to published along with published_at.
-- table: outbox_messages
-- event_id: domain_event_id | payload.event_id | id
-- aggregate_type: none
-- aggregate_id: none | payload.payload.citizen_id
-- event_type: event_type | payload.event_type
-- payload: payload | payload.payload
-- created_at: created_at | payload.occurred_at
-- due_at: none
-- old_relay: --published status=published
CREATE TABLE outbox_messages (
  id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
  created_at timestamp(6) NOT NULL,
  domain_event_id uuid NOT NULL UNIQUE,
  event_type varchar NOT NULL,
  health_facility_id uuid,
  last_error text,
  municipality_id uuid NOT NULL,
  payload jsonb NOT NULL DEFAULT '{}',
  published_at timestamp(6),
  status varchar NOT NULL DEFAULT 'pending',
  topic varchar NOT NULL,
  updated_at timestamp(6) NOT NULL
);
CREATE INDEX ON outbox_messages (municipality_id);
CREATE INDEX ON outbox_messages (status);
INSERT INTO outbox_messages (id, created_at, domain_event_id, event_type, health_facility_id, municipality_id, payload, published_at, status, topic, updated_at) VALUES
  ('aea0f945-f284-4af5-963d-dc6d042a6662', '2025-05-14 09:10:11.137', 'f84fe908-c510-41e6-95e8-29b9f8d288bb', 'citizen.registered', '8cd4535a-1514-4f0f-a836-aa227512778f', '679ab58a-a25c-4512-9ea3-c2bcba80650d', '{"event_id": "f84fe908-c510-41e6-95e8-29b9f8d288bb", "municipality_id": "679ab58a-a25c-4512-9ea3-c2bcba80650d", "health_facility_id": "8cd4535a-1514-4f0f-a836-aa227512778f", "care_team_id": null, "event_type": "citizen.registered", "payload": {"citizen_id": "dfc94a22-e56d-4081-bb56-292be4a90a6c"}, "occurred_at": "2025-05-14T09:10:11Z"}', '2025-05-14 09:10:13.137', 'published', 'citizen-events', '2025-05-14 09:10:13.137'),
  ('e53b0954-453a-40df-a353-3e826e554660', '2025-05-14 09:17:14.228', 'f82a4401-73be-44c6-863a-7a2691566f6e', 'citizen.registered', '8cd4535a-1514-4f0f-a836-aa227512778f', '679ab58a-a25c-4512-9ea3-c2bcba80650d', '{"event_id": "f82a4401-73be-44c6-863a-7a2691566f6e", "municipality_id": "679ab58a-a25c-4512-9ea3-c2bcba80650d", "health_facility_id": "8cd4535a-1514-4f0f-a836-aa227512778f", "care_team_id": null, "event_type": "citizen.registered", "payload": {"citizen_id": "177bb433-b05f-4eb8-a11f-d9d5ce09ceb5"}, "occurred_at": "2025-05-14T09:17:14Z"}', '2025-05-14 09:17:16.228', 'published', 'citizen-events', '2025-05-14 09:17:16.228'),
  ('ed148bed-161f-4e2a-a4c7-56329e165d00', '2025-05-14 09:24:17.319', 'ca903108-9e4b-4165-a72e-56b408b7c8f8', 'citizen.updated', '8cd4535a-1514-4f0f-a836-aa227512778f', '679ab58a-a25c-4512-9ea3-c2bcba80650d', '{"event_id": "ca903108-9e4b-4165-a72e-56b408b7c8f8", "municipality_id": "679ab58a-a25c-4512-9ea3-c2bcba80650d", "health_facility_id": "8cd4535a-1514-4f0f-a836-aa227512778f", "care_team_id": null, "event_type": "citizen.updated", "payload": {"citizen_id": "dfc94a22-e56d-4081-bb56-292be4a90a6c"}, "occurred_at": "2025-05-14T09:24:17Z"}', NULL, 'pending', 'citizen-events', '2025-05-14 09:24:17.319'),
  ('67a33791-8993-4b72-b0fb-6e5bdd5d0d49', '2025-05-14 09:31:20.410', 'c87a2db2-e749-4526-90a0-9e79ec41bac4', 'citizen.registered', '8cd4535a-1514-4f0f-a836-aa227512778f', '679ab58a-a25c-4512-9ea3-c2bcba80650d', '{"event_id": "c87a2db2-e749-4526-90a0-9e79ec41bac4", "municipality_id": "679ab58a-a25c-4512-9ea3-c2bcba80650d", "health_facility_id": "8cd4535a-1514-4f0f-a836-aa227512778f", "care_team_id": null, "event_type": "citizen.registered", "payload": {"citizen_id": "b255cf4f-f565-4099-820b-95ffd00c3307"}, "occurred_at": "2025-05-14T09:31:20Z"}', NULL, 'pending', 'citizen-events', '2025-05-14 09:31:20.410'),
  ('9655fb7a-f49f-426c-bce2-18485edf7f63', '2025-05-14 09:38:23.501', '3322cb6c-7871-4eb5-9abe-22af62889e51', 'citizen.updated', '8cd4535a-1514-4f0f-a836-aa227512778f', '679ab58a-a25c-4512-9ea3-c2bcba80650d', '{"event_id": "3322cb6c-7871-4eb5-9abe-22af62889e51", "municipality_id": "679ab58a-a25c-4512-9ea3-c2bcba80650d", "health_facility_id": "8cd4535a-1514-4f0f-a836-aa227512778f", "care_team_id": null, "event_type": "citizen.updated", "payload": {"citizen_id": "177bb433-b05f-4eb8-a11f-d9d5ce09ceb5"}, "occurred_at": "2025-05-14T09:38:23Z"}', NULL, 'pending', 'citizen-events', '2025-05-14 09:38:23.501');
