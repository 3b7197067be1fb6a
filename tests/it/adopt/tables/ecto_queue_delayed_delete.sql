-- Elixir with Ecto; a processor per queue deletes and handles rows in id order once the producer's processable_after is null or past.
-- table: outbox_messages
-- event_id: id
-- aggregate_type: none
-- aggregate_id: none | queue | payload.order_id
-- event_type: type
-- payload: payload
-- created_at: inserted_at
-- due_at: processable_after
-- old_relay: --delete-rows
CREATE TABLE outbox_messages (
  id bigserial PRIMARY KEY,
  queue text NOT NULL,
  type text NOT NULL,
  schema_version integer NOT NULL,
  payload jsonb NOT NULL,
  metadata jsonb NOT NULL,
  inserted_at timestamp NOT NULL,
  processable_after timestamp
);
CREATE INDEX ON outbox_messages (queue, processable_after);
CREATE FUNCTION wake_processor() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_notify('outbox_messages_inserted', NEW.queue); RETURN NULL; END $$;
CREATE TRIGGER wake_processor AFTER INSERT ON outbox_messages FOR EACH ROW EXECUTE FUNCTION wake_processor();
INSERT INTO outbox_messages (queue, type, schema_version, payload, metadata, inserted_at, processable_after) VALUES
  ('orders', 'Orders.Events.Placed', 1, '{"order_id": "a2c49975-fc24-498c-b189-b1b22f22a0d9"}', '{}', '2025-05-14 09:10:11.137', NULL),
  ('orders', 'Orders.Events.Placed', 1, '{"order_id": "7c4008ea-4529-43da-8c6f-f3a4450445ec"}', '{}', '2025-05-14 09:17:14.228', NULL),
  ('reminders', 'Orders.Commands.SendReminder', 1, '{"order_id": "a2c49975-fc24-498c-b189-b1b22f22a0d9"}', '{}', '2025-05-14 09:24:17.319', '2025-05-15 09:24:17.319'),
  ('orders', 'Orders.Events.Placed', 1, '{"order_id": "3ea2cc61-1698-4a04-bc5a-b1987e084947"}', '{}', '2025-05-14 09:31:20.410', NULL),
  ('reminders', 'Orders.Commands.SendReminder', 1, '{"order_id": "7c4008ea-4529-43da-8c6f-f3a4450445ec"}', '{}', '2025-05-14 09:38:23.501', '2025-05-15 09:38:23.501');
