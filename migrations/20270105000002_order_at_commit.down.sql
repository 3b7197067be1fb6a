DROP TRIGGER IF EXISTS outbox_order_at_commit ON events;
DROP FUNCTION IF EXISTS order_at_commit();
DROP DOMAIN IF EXISTS event_counter;
