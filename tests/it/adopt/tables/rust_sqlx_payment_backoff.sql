-- Rust with sqlx; the relay locks PENDING rows past their retry time, moves them to PROCESSING and then to PUBLISHED.
-- table: payment_events_outbox
-- event_id: id
-- aggregate_type: none
-- aggregate_id: payment_id
-- event_type: event_type
-- payload: payload_json
-- created_at: created_at
-- due_at: none
-- old_relay: --published status=PUBLISHED --pending status=PENDING
CREATE TABLE payment_events_outbox (
  id bigserial PRIMARY KEY,
  payment_id uuid NOT NULL,
  event_type text NOT NULL,
  payload_json jsonb NOT NULL,
  status text NOT NULL,
  attempts integer NOT NULL DEFAULT 0,
  next_attempt_at timestamptz NOT NULL DEFAULT now(),
  published_at timestamptz,
  created_at timestamptz NOT NULL DEFAULT now(),
  updated_at timestamptz NOT NULL DEFAULT now(),
  UNIQUE (payment_id, event_type)
);
CREATE INDEX ON payment_events_outbox (status, next_attempt_at);
INSERT INTO payment_events_outbox (payment_id, event_type, payload_json, status, attempts, next_attempt_at, published_at, created_at, updated_at) VALUES
  ('d7d8bab5-e607-451a-9643-7171eb59415e', 'payment.attempted', '{"payment_id": "d7d8bab5-e607-451a-9643-7171eb59415e", "amount_minor": 4900, "currency": "USD"}', 'PUBLISHED', 0, '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:12.137+00', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:12.137+00'),
  ('28b4e744-82d1-4233-b217-9335851063d1', 'payment.attempted', '{"payment_id": "28b4e744-82d1-4233-b217-9335851063d1", "amount_minor": 5900, "currency": "USD"}', 'PUBLISHED', 0, '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:15.228+00', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:15.228+00'),
  ('d7d8bab5-e607-451a-9643-7171eb59415e', 'payment.succeeded', '{"payment_id": "d7d8bab5-e607-451a-9643-7171eb59415e", "amount_minor": 4900, "currency": "USD"}', 'PENDING', 1, '2025-05-14 09:24:37.319+00', NULL, '2025-05-14 09:24:17.319+00', '2025-05-14 09:24:18.319+00'),
  ('34e6ed81-4a0c-4e2e-b15c-1bc3afe853ec', 'payment.attempted', '{"payment_id": "34e6ed81-4a0c-4e2e-b15c-1bc3afe853ec", "amount_minor": 6900, "currency": "USD"}', 'PENDING', 0, '2025-05-14 09:31:20.410+00', NULL, '2025-05-14 09:31:20.410+00', '2025-05-14 09:31:20.410+00'),
  ('28b4e744-82d1-4233-b217-9335851063d1', 'payment.succeeded', '{"payment_id": "28b4e744-82d1-4233-b217-9335851063d1", "amount_minor": 5900, "currency": "USD"}', 'PENDING', 0, '2025-05-14 09:38:23.501+00', NULL, '2025-05-14 09:38:23.501+00', '2025-05-14 09:38:23.501+00');
