-- Go with sqlc; the relay moves the oldest Pending row of each aggregate to Claimed and then to Published.
-- table: event_outbox
-- event_id: id
-- aggregate_type: aggregate_type
-- aggregate_id: aggregate_id
-- event_type: event_type
-- payload: payload
-- created_at: created_at
-- due_at: none
-- old_relay: --published status=Published --pending status=Pending
CREATE TYPE event_status AS ENUM ('Pending', 'Claimed', 'Published');
CREATE TABLE event_outbox (
  id uuid PRIMARY KEY,
  aggregate_id uuid NOT NULL,
  aggregate_type varchar(32) NOT NULL,
  event_context jsonb NOT NULL,
  event_type varchar(64) NOT NULL,
  payload jsonb NOT NULL,
  created_at timestamptz NOT NULL,
  updated_at timestamptz NOT NULL,
  retries integer NOT NULL,
  status event_status NOT NULL
);
CREATE INDEX ON event_outbox (aggregate_id);
INSERT INTO event_outbox (id, aggregate_id, aggregate_type, event_context, event_type, payload, created_at, updated_at, retries, status) VALUES
  ('70493046-ab6f-40b3-919b-a5c0fff117f1', '4f75e40e-b6b4-4d0c-844b-1287705e9af3', 'User', '{"request_id": "83137228-5f4a-44cd-b7c0-afaac0a0d556"}', 'UserCreated', '{"name": "member-0"}', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:12.137+00', 0, 'Published'),
  ('12630263-15c3-495c-add8-6ceecb7f40e4', 'ce545479-6381-4959-8df0-019a1b2c8ae0', 'User', '{"request_id": "290f4d7e-59cf-43ed-a39f-28c85ee11093"}', 'UserCreated', '{"name": "member-1"}', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:15.228+00', 0, 'Published'),
  ('43a6b6b4-2c48-48cf-b50f-5bdadd2abd89', '4f75e40e-b6b4-4d0c-844b-1287705e9af3', 'User', '{"request_id": "10b4d067-16e2-4c24-aa1c-5b9b28bd1bdb"}', 'UserUpdated', '{"name": "member-2"}', '2025-05-14 09:24:17.319+00', '2025-05-14 09:24:17.319+00', 0, 'Pending'),
  ('4ee0a9e9-50be-482c-83b3-e59bd7c57e02', 'e4714e4d-d5d5-4059-8b66-3fb2111975b9', 'User', '{"request_id": "52c6776a-5020-4e98-ac6d-efb7e730adaf"}', 'UserCreated', '{"name": "member-3"}', '2025-05-14 09:31:20.410+00', '2025-05-14 09:31:20.410+00', 0, 'Pending'),
  ('0d735fe7-31e7-4767-8404-a40ad63298ba', 'ce545479-6381-4959-8df0-019a1b2c8ae0', 'User', '{"request_id": "d2fadc93-f941-4cc2-ac7f-6326e709ce8c"}', 'UserUpdated', '{"name": "member-4"}', '2025-05-14 09:38:23.501+00', '2025-05-14 09:38:23.501+00', 0, 'Pending');
