-- Called by: Cutover::new. Reports whether the old relay has published the rows from before the cut-over. If
-- so, the function ends the pause.
-- Index: none. Locks: AccessShareLock on the table, and the row of config_in_force.

SELECT * FROM {cutover}.drain();
