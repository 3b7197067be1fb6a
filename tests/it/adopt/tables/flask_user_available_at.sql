-- Flask-SQLAlchemy with Alembic; a worker claims pending or retry rows whose available_at (set by the producer or by backoff) has passed and sets status to sent.
-- table: platform_outbox
-- event_id: id
-- aggregate_type: none
-- aggregate_id: user_id | payload.person_id
-- event_type: event_type
-- payload: payload
-- created_at: created_at
-- due_at: available_at | none
-- old_relay: --published status=sent
CREATE TABLE "user" (id serial PRIMARY KEY);
INSERT INTO "user" (id) VALUES (11), (12), (13);
CREATE TABLE platform_outbox (
  id serial PRIMARY KEY,
  user_id integer REFERENCES "user" (id),
  event_type varchar(128) NOT NULL,
  payload json NOT NULL DEFAULT '{}',
  status varchar(32) NOT NULL DEFAULT 'pending',
  attempts integer NOT NULL DEFAULT 0,
  available_at timestamp NOT NULL DEFAULT now(),
  last_error text,
  created_at timestamp NOT NULL DEFAULT now()
);
CREATE INDEX ON platform_outbox (user_id);
CREATE INDEX ON platform_outbox (event_type);
CREATE INDEX ON platform_outbox (status);
CREATE INDEX ON platform_outbox (available_at);
CREATE INDEX ON platform_outbox (user_id, available_at);
CREATE INDEX ON platform_outbox (user_id, status, available_at);
INSERT INTO platform_outbox (user_id, event_type, payload, status, attempts, available_at, created_at) VALUES
  (11, 'relationships.person.created', '{"person_id": 520, "user_id": 11, "name": "contact-0"}', 'sent', 1, '2025-05-14 09:10:11.137', '2025-05-14 09:10:11.137'),
  (12, 'relationships.person.created', '{"person_id": 521, "user_id": 12, "name": "contact-1"}', 'sent', 1, '2025-05-14 09:17:14.228', '2025-05-14 09:17:14.228'),
  (11, 'relationships.person.updated', '{"person_id": 520, "user_id": 11, "name": "contact-2"}', 'pending', 0, '2025-05-14 09:24:17.319', '2025-05-14 09:24:17.319'),
  (13, 'relationships.person.created', '{"person_id": 522, "user_id": 13, "name": "contact-3"}', 'pending', 0, '2025-05-14 09:31:20.410', '2025-05-14 09:31:20.410'),
  (12, 'relationships.person.updated', '{"person_id": 521, "user_id": 12, "name": "contact-4"}', 'pending', 0, '2025-05-14 09:38:23.501', '2025-05-14 09:38:23.501');
