-- Called by: Cutover::new. Reports whether the old relay has published the rows from before the cut-over.
-- Index: any that serves the old relay's poll. Locks: AccessShareLock on the table.

SELECT * FROM {cutover}.drain();
