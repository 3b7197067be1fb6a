-- Called by: Queue::has_delivered, after exclude_copies.sql. Returns whether the queue has fewer live copies than it has
-- allocated row IDs for.
-- Index: events_pkey. Locks: AccessShareLock.
SELECT (SELECT count(*) FROM {queue}.events WHERE id >= {first_live_id}) <= last_value - {first_live_id}
  FROM {queue}.events_id_seq
