-- Called by: Replicas::grants_sql. Lets the relays of an outbox with a source record what they receive.
-- Index: none. Locks: none.
GRANT USAGE ON SCHEMA {schema} TO {role};
GRANT SELECT, INSERT, DELETE ON {schema}.processed_events, {schema}.ordered_by_key TO {role};
GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.replicas TO {role};
