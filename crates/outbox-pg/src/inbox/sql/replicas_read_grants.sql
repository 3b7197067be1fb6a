-- Called by: Replicas::read_grants_sql. Lets the console show that a consumer has received an event.
-- Index: none. Locks: none.
GRANT USAGE ON SCHEMA {schema} TO {role};
GRANT SELECT ON {schema}.processed_events TO {role};
