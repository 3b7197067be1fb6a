-- Called by: CaptureAdmin::setup_sql, for an administrator to review and run. Locks: ShareUpdateExclusiveLock on the tables.

-- Run as an administrator, after `outbox-relay migrate up` and before `outbox-relay wal init`.
-- The server needs wal_level = logical.
GRANT SELECT, UPDATE ON {schema}.capture_position TO {relay_role};

-- This role can decode every change in the database, so give wal.url a login of its own.
-- For a backfill, also grant it SELECT on the tables. On Amazon RDS, grant it rds_replication instead of this attribute.
ALTER ROLE {wal_role} REPLICATION;
{messages}
-- Last, so that the script can be repeated after an error. If the publication exists, keep it: dropping it loses events.
CREATE PUBLICATION {publication}{for_tables}
  WITH (publish = 'insert', publish_via_partition_root = true);
