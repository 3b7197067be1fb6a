-- Called by: CaptureAdmin::setup_sql, if messages are captured. Revokes pg_logical_emit_message from PUBLIC. The
-- function is looked up by name, because its signature depends on the server version.

-- By default every login can emit messages, and so write events. Grant EXECUTE to your producers after this.
DO $$
DECLARE
  signature regprocedure;
BEGIN
  FOR signature IN SELECT oid FROM pg_catalog.pg_proc WHERE proname = 'pg_logical_emit_message' LOOP
    EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', signature);
    RAISE NOTICE 'for each producer: GRANT EXECUTE ON FUNCTION % TO <role>', signature;
  END LOOP;
END
$$;
