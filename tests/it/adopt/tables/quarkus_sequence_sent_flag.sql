-- Quarkus Panache with Liquibase; the relay lists rows with sent = false in sequence order and sets sent and sent_at.
-- table: transactional_outbox
-- event_id: sequence
-- aggregate_type: none
-- aggregate_id: message.orderReference
-- event_type: event
-- payload: message
-- created_at: created_at
-- due_at: none
-- old_relay: --published sent=true
CREATE TABLE transactional_outbox (
  sequence bigserial PRIMARY KEY,
  event text NOT NULL,
  message jsonb NOT NULL,
  sent boolean NOT NULL DEFAULT false,
  sent_at timestamptz,
  created_at timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP,
  updated_at timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP
);
CREATE INDEX ON transactional_outbox (sent);
INSERT INTO transactional_outbox (event, message, sent, sent_at, created_at, updated_at) VALUES
  ('ORDER_CREATED', '{"orderReference": "da1a4658-622f-419b-86db-76078d954e50", "externalReference": "ext-7710", "instrument": "XS0000000017", "nominals": 20, "institution": "BROKER_A"}', true, '2025-05-14 09:10:13.137+00', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:13.137+00'),
  ('ORDER_CREATED', '{"orderReference": "02635545-9390-487c-8364-92adbb4bb95c", "externalReference": "ext-7711", "instrument": "XS0000000025", "nominals": 25, "institution": "BROKER_A"}', true, '2025-05-14 09:17:16.228+00', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:16.228+00'),
  ('ORDER_FILLED', '{"orderReference": "da1a4658-622f-419b-86db-76078d954e50", "externalReference": "ext-7710", "instrument": "XS0000000017", "nominals": 20, "institution": "BROKER_A"}', false, NULL, '2025-05-14 09:24:17.319+00', '2025-05-14 09:24:17.319+00'),
  ('ORDER_CREATED', '{"orderReference": "ff72b36b-a95d-4ec7-bfc3-1a98c7fd59a0", "externalReference": "ext-7712", "instrument": "XS0000000017", "nominals": 30, "institution": "BROKER_A"}', false, NULL, '2025-05-14 09:31:20.410+00', '2025-05-14 09:31:20.410+00'),
  ('ORDER_FILLED', '{"orderReference": "02635545-9390-487c-8364-92adbb4bb95c", "externalReference": "ext-7711", "instrument": "XS0000000025", "nominals": 25, "institution": "BROKER_A"}', false, NULL, '2025-05-14 09:38:23.501+00', '2025-05-14 09:38:23.501+00');
