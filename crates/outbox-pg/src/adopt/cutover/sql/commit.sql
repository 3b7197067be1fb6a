-- Called by: Cutover::new, to end the cut-over script.
-- Index: none. Locks: ShareRowExclusiveLock on the table.

CREATE TRIGGER outbox_forward AFTER INSERT ON {table} FOR EACH ROW EXECUTE FUNCTION {cutover}.on_insert();
REVOKE ALL ON ALL FUNCTIONS IN SCHEMA {cutover} FROM PUBLIC;
COMMIT;
