-- Called by: remains::read. Counts what an outbox that is no longer served still holds. Each count stops at 10,000 rows.
-- Index: none. Locks: AccessShareLock.
SELECT (SELECT count(*) FROM (SELECT FROM {schema}.events LIMIT 10000) AS capped) AS pending,
       (SELECT count(*) FROM (SELECT FROM {schema}.scheduled LIMIT 10000) AS capped) AS scheduled,
       (SELECT count(*) FROM (SELECT FROM {schema}.dead_letters LIMIT 10000) AS capped) AS dead_letters
