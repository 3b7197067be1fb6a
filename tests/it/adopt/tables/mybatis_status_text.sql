-- Spring with MyBatis and Flyway; the relay selects PENDING rows and sets status to SENT or FAILED.
-- table: outbox_message
-- event_id: id
-- aggregate_type: aggregate_type
-- aggregate_id: aggregate_id
-- event_type: event_type
-- payload: payload
-- created_at: created_at
-- due_at: none
-- old_relay: --published status=SENT
CREATE TABLE outbox_message (
  id bigserial PRIMARY KEY,
  aggregate_type varchar(255) NOT NULL,
  aggregate_id bigint NOT NULL,
  event_type varchar(255) NOT NULL,
  payload jsonb NOT NULL,
  status varchar(20) NOT NULL DEFAULT 'PENDING',
  error_message text,
  created_at timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP,
  updated_at timestamptz NOT NULL DEFAULT CURRENT_TIMESTAMP
);
INSERT INTO outbox_message (aggregate_type, aggregate_id, event_type, payload, status, created_at, updated_at) VALUES
  ('Balance', 301, 'BALANCE_CREATED', '{"id": 301, "accountId": 140, "currency": "EUR", "availableAmount": 0}', 'SENT', '2025-05-14 09:10:11.137+00', '2025-05-14 09:10:13.137+00'),
  ('Balance', 302, 'BALANCE_CREATED', '{"id": 302, "accountId": 141, "currency": "EUR", "availableAmount": 0}', 'SENT', '2025-05-14 09:17:14.228+00', '2025-05-14 09:17:16.228+00'),
  ('Balance', 301, 'BALANCE_UPDATED', '{"id": 301, "accountId": 140, "currency": "EUR", "availableAmount": 50}', 'PENDING', '2025-05-14 09:24:17.319+00', '2025-05-14 09:24:17.319+00'),
  ('Account', 303, 'ACCOUNT_CREATED', '{"id": 303, "customerId": 88, "country": "FI"}', 'PENDING', '2025-05-14 09:31:20.410+00', '2025-05-14 09:31:20.410+00'),
  ('Balance', 302, 'BALANCE_UPDATED', '{"id": 302, "accountId": 141, "currency": "EUR", "availableAmount": 100}', 'PENDING', '2025-05-14 09:38:23.501+00', '2025-05-14 09:38:23.501+00');
