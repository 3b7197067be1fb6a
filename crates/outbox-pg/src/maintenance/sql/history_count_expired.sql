-- Called by: retention::count. Counts the events that purge_history would delete. A partition that spans the cutoff is
-- kept, so its events are not counted.
-- $1 cutoff in microseconds since the Unix epoch, $2 count limit.
-- Index: none. Locks: AccessShareLock on history and its expired partitions.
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
