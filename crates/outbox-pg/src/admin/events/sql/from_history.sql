-- Called by: search.sql and content.sql. The history has no index, but rows are appended, so the physical position
-- (page * 65536 + item) follows publication order. Roles have privileges only on the parent table; the caller
-- narrows $8 and $9 to prune the other partitions.
-- Index: none, a TID range scan. Locks: AccessShareLock.
SELECT h.*, (h.ctid::text::point)[0]::bigint * 65536 + (h.ctid::text::point)[1]::bigint AS position,
       'published' AS state, NULL::smallint AS bucket, NULL::text AS kind, NULL::text AS error,
       h.published_at AS changed_at, NULL::timestamptz AS due_at
  FROM {schema}.history AS h
 WHERE h.tableoid = $21::bigint::oid
   AND h.ctid < format('(%s,%s)', $1::bigint / 65536, $1::bigint % 65536)::tid
   AND h.ctid >= format('(%s,%s)', $19::bigint / 65536, $19::bigint % 65536)::tid
