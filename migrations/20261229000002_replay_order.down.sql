CREATE OR REPLACE FUNCTION purge_history(before timestamptz, page bigint, OUT partition text, OUT events bigint, OUT next bigint)
LANGUAGE plpgsql SECURITY DEFINER
SET search_path FROM CURRENT SET lock_timeout = '100ms'
AS $$
DECLARE
  pages constant bigint := 1000;
  past constant timestamptz := least(before, now());
BEGIN
  IF page * current_setting('block_size')::bigint < pg_relation_size('history_default') THEN
    DELETE FROM history_default AS h
     WHERE h.ctid >= format('(%s,0)', page)::tid AND h.ctid < format('(%s,0)', page + pages)::tid
       AND h.published_at < past;
    GET DIAGNOSTICS events = ROW_COUNT;
    next := page + pages;
    RETURN;
  END IF;
  events := 0;
  partition := (SELECT p.partition FROM history_partitions() AS p WHERE p.ends_at <= past ORDER BY p.ends_at LIMIT 1);
  IF partition IS NULL THEN
    RETURN;
  END IF;
  -- Dropping it locks the whole history. Whoever reads this partition is asked before that, and not waited for.
  EXECUTE format('LOCK TABLE %s IN ACCESS EXCLUSIVE MODE NOWAIT', partition);
  EXECUTE format('SELECT count(*) FROM (SELECT FROM %s LIMIT 10001) AS counted', partition) INTO events;
  IF events > 10000 THEN
    events := greatest(events, (SELECT c.reltuples::bigint FROM pg_class AS c WHERE c.oid = partition::regclass));
  END IF;
  EXECUTE format('DROP TABLE %s', partition);
  next := page;
END
$$;

DROP TABLE replay_order;
