-- Called by: queue_store_one.sql, as {advance}. Its parameters are those of positions_advance.sql, for one span and
-- without arrays. `advanced` has a row only if the hint was right and the position has advanced.
-- Index: none. Locks: the changed row.
ahead AS (
  SELECT {partitions}::text AS partition, {logs}::text AS log, {froms}::text::numeric[] AS first,
         {untils}::text::numeric[] AS until, {hints}::text::tid AS hint
    FROM locked
), advanced AS (
  {by_hint}
)
