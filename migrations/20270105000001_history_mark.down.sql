DROP TRIGGER IF EXISTS outbox_history_mark ON history;
DROP FUNCTION IF EXISTS mark_history(), history_between(bigint, bigint);
DROP SEQUENCE IF EXISTS history_mark;
