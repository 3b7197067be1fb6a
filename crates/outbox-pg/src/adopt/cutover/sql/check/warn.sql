-- Called by: Cutover::new, if there is a warning. Shows it to whoever runs the script.
-- Index: none. Locks: none.

CREATE FUNCTION {cutover}.warning() RETURNS text IMMUTABLE RETURN {warning};
DO $$ BEGIN RAISE WARNING '%', warning(); END $$;
