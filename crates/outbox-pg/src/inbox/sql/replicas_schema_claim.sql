-- Called by: Replicas::claim_schema, after queue_lock.sql and replicas_schema_owner.sql. $1 the claim, $2 the schema of
-- the local queue, $3 the consumer's identity. The claim is a row of its own, with the schema in place of a subscription,
-- so it needs no new column or privilege. replicas_claim.sql deletes it when a later one has expired.
-- Index: the primary key. Locks: that row.
INSERT INTO {schema}.replicas (id, subscription, consumer) VALUES ($1, 'schema:' || $2, $3::text[]::text)
    ON CONFLICT (id) DO UPDATE SET seen_at = now()
