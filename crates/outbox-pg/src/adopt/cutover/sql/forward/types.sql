-- Called by: Cutover::new, for OldRelay::Deletes and OldRelay::Slot. Forwards a row that is not kept.
-- Index: cutover_types_aggregate_type_idx. Locks: none.

-- ==== Forwarding: remember the aggregate type ====

-- The aggregate types that the trigger has forwarded. A rollback takes only events of these types. The index is not
-- unique, so that writers never wait for each other.
CREATE TABLE {cutover}.cutover_types (aggregate_type text NOT NULL);
CREATE INDEX ON {cutover}.cutover_types (aggregate_type);

CREATE FUNCTION {cutover}.forward(cells text[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  e constant cutover_pending := to_event(cells);
BEGIN
  PERFORM store(e);
  IF NOT EXISTS (SELECT FROM cutover_types WHERE aggregate_type = e.aggregate_type) THEN
    INSERT INTO cutover_types VALUES (e.aggregate_type);
  END IF;
END $$;
