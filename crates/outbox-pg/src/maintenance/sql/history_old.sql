-- Called by: retention::count. $1 a time in microseconds, $2 most rows. How many events purge_history would remove up to that
-- time: those of a partition that only began before it stay.
-- Index: none. Locks: AccessShareLock on history and the partitions that are old.
WITH past AS MATERIALIZED (
  SELECT least(timestamptz 'epoch' + $1::bigint * interval '1 microsecond', now()) AS ends_at
)
SELECT count(*)
  FROM (SELECT
          FROM {schema}.history AS h
         WHERE h.published_at < (SELECT coalesce(min(p.begins_at), min(past.ends_at))
                                   FROM past LEFT JOIN {schema}.history_partitions() AS p
                                     ON p.begins_at < past.ends_at AND p.ends_at > past.ends_at)
         LIMIT $2) AS old
