-- Called by: Backfill::copy, as the WITH clause before insert.sql. Permits the insert unconditionally, because the
-- backfill's transaction has already locked the capture_position row.
-- Index: none. Locks: none.
WITH permit AS (SELECT true),
