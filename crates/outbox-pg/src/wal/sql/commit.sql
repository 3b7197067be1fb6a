-- Called by: Writer::copy. Returns a WAL position at or after the commit. Index: none. Locks: none.
COMMIT;
SELECT pg_current_wal_flush_lsn()::text
