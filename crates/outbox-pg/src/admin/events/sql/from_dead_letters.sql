-- Called by: search.sql and content.sql, as a subquery. Returns the dead letters with IDs from $19 up to, but
-- excluding, $1.
-- Index: dead_letters_pkey or dead_letters_event_id. Locks: AccessShareLock.
SELECT d.*, d.id AS position, 'dead' AS state, NULL::smallint AS bucket, d.reason_kind AS kind, d.reason AS error,
       d.died_at AS changed_at, NULL::timestamptz AS due_at
  FROM {schema}.dead_letters AS d
 WHERE d.id < $1 AND d.id >= $19
