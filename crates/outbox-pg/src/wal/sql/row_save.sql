-- Called by: Stored::save. Overwrites the single row of capture_position.
-- Index: none. Locks: that row.
UPDATE {schema}.capture_position
   SET lsn = $1::pg_lsn, done = $2, state = $3, slot = $4, prefix = $5, system_identifier = $6, fingerprint = $7,
       gap_reason = $8
