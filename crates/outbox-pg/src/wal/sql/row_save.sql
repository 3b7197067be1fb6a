-- Called by: Stored::save. Index: none. Locks: the position row.
UPDATE {schema}.capture_position
   SET lsn = $1::pg_lsn, done = $2, state = $3, slot = $4, prefix = $5, system_identifier = $6, fingerprint = $7,
       gap_reason = $8
