-- Called by: Cutover::new, to end the cut-over script. No other role can reach the schema's functions by name.
-- Index: none. Locks: none.

REVOKE ALL ON FUNCTION {cutover}.on_insert() FROM PUBLIC;
COMMIT;
