-- Called by: Store::promote, after a single event was refused or had to wait. Returns that event, so that the next
-- batch can skip it. It is the first row that promote.sql takes after due time {from} and ID {after}. The names are
-- bytes, because an SQL_ASCII database may hold invalid UTF-8. The whole transaction is one simple-query message.
-- Index: scheduled_due_at. Locks: the row, FOR UPDATE SKIP LOCKED.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL enable_sort = off;
SET LOCAL jit = off;
SET LOCAL bytea_output = hex;
SET LOCAL statement_timeout = '5s';
WITH skipped AS MATERIALIZED (
  SELECT hashtextextended(aggregate_id, hashtext(aggregate_type)) AS aggregate
    FROM {schema}.scheduled
   WHERE {after} > 0 AND (due_at, id) <= ({from}, {after})
), encoding AS MATERIALIZED (
  SELECT CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END::name AS target
)
SELECT due_at::text AS due_at_text, id, event_id,
       convert_to(aggregate_type, (TABLE encoding)) AS aggregate_type_bytes,
       convert_to(aggregate_id, (TABLE encoding)) AS aggregate_id_bytes
  FROM {schema}.scheduled
 WHERE (due_at, id) > ({from}, {after}) AND due_at <= now()
   AND hashtextextended(aggregate_id, hashtext(aggregate_type)) NOT IN (SELECT unnest(ARRAY(TABLE skipped)))
 ORDER BY due_at, id
 LIMIT 1
   FOR UPDATE SKIP LOCKED;
COMMIT
