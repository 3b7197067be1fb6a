-- Called by: Store::acquire and Store::take_more, after lock_config.sql has serialized acquisitions. Acquires free
-- buckets and increments their fencing tokens. Returns each bucket with its token and crash count.
-- $1 route, $2 owner, $3 the buckets that the relay knows it owns, $4 the maximum number to acquire.
--
-- A bucket is free if it has no owner or its owner has no row in relays; expire_relays.sql has already deleted expired
-- leases. Buckets that this relay acquired in a call whose response was lost are returned again.
-- A clean release clears the owner. A bucket that still names another owner therefore counts a crash in deaths: that
-- relay died, or could not reach the database for longer than its lease.
--
-- Index: buckets_pkey, relays_pkey. Locks: the bucket rows, FOR UPDATE SKIP LOCKED. A bucket that a former owner's
-- write-back has locked is left for a later call.
WITH free AS MATERIALIZED (
  SELECT bucket
    FROM {schema}.buckets AS f
   WHERE route = $1
     AND (owner IS NULL
          OR owner = $2 AND bucket <> ALL ($3::smallint[])
          OR NOT EXISTS (SELECT FROM {schema}.relays AS r WHERE r.id = f.owner))
   ORDER BY owner IS DISTINCT FROM $2, bucket
   -- Buckets that this relay acquired in a call whose response was lost are returned even if they exceed its share,
   -- because no other relay can take them.
   LIMIT greatest($4, (SELECT count(*) FROM {schema}.buckets
                        WHERE route = $1 AND owner = $2 AND bucket <> ALL ($3::smallint[])))
     FOR UPDATE SKIP LOCKED
)
UPDATE {schema}.buckets AS b
   SET owner = $2, token = b.token + 1,
       deaths = CASE WHEN b.owner IS NULL OR b.owner = $2 THEN b.deaths ELSE b.deaths + 1 END
  FROM free
 WHERE b.route = $1 AND b.bucket = free.bucket
RETURNING b.bucket, b.token, b.deaths
