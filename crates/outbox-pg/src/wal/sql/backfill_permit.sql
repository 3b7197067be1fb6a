-- Called by: Backfill::copy, followed by insert.sql. Its transaction already holds the position row.
-- Index: none. Locks: none.
WITH permit AS (SELECT true),
