DROP TRIGGER IF EXISTS outbox_moved_timers ON scheduled;
DROP FUNCTION IF EXISTS renumber_moved();
