-- Called by: Cutover::new. Reports whether the old relay has published the rows from before the cut-over.
-- Index: none. Locks: AccessShareLock on the table.

SELECT * FROM {cutover}.drain();
