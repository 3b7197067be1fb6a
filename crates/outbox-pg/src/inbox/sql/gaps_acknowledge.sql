-- Called by: Positions::acknowledge_gaps, after queue_lock.sql. $1 the operator, $2 the reason, $3 the gaps as a JSON
-- array, $4 their number.
-- Index: none; the table has a row per partition. Locks: the changed rows.
WITH acknowledged AS (
  UPDATE {schema}.positions SET gap_from = NULL, gap_is_certain = NULL, gap_found_at = NULL WHERE gap_from IS NOT NULL
)
INSERT INTO {schema}.audit (os_user, action, filter, affected, reason)
VALUES ($1, 'acknowledge-gaps', json_build_object('gaps', $3::json), $4, $2)
