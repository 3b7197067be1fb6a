-- Spring JPA with Flyway; a scheduler reads every row, sends it to Kafka keyed by owner and deletes it.
-- table: outbox
-- event_id: id
-- aggregate_type: none
-- aggregate_id: owner
-- event_type: message_type
-- payload: payload
-- created_at: created_at
-- due_at: none
-- old_relay: --delete-rows
CREATE TABLE outbox (
  id bigserial PRIMARY KEY,
  message_type varchar(255) NOT NULL,
  payload text NOT NULL,
  created_at timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP,
  owner varchar(255) NOT NULL
);
CREATE INDEX ON outbox (created_at);
INSERT INTO outbox (message_type, payload, created_at, owner) VALUES
  ('billing', '{"user": "ops@example.com", "operationType": "LOAD", "truckCount": 1, "parcelCount": 4}', '2025-05-14 09:10:11.137+00', 'ops@example.com'),
  ('billing', '{"user": "depot@example.org", "operationType": "LOAD", "truckCount": 2, "parcelCount": 5}', '2025-05-14 09:17:14.228+00', 'depot@example.org'),
  ('billing', '{"user": "ops@example.com", "operationType": "UNLOAD", "truckCount": 1, "parcelCount": 6}', '2025-05-14 09:24:17.319+00', 'ops@example.com'),
  ('billing', '{"user": "desk@example.net", "operationType": "LOAD", "truckCount": 3, "parcelCount": 7}', '2025-05-14 09:31:20.410+00', 'desk@example.net'),
  ('billing', '{"user": "depot@example.org", "operationType": "UNLOAD", "truckCount": 2, "parcelCount": 8}', '2025-05-14 09:38:23.501+00', 'depot@example.org');
