-- Called by: ConsumerMigrations::grants_sql. Lets relays receive, operators acknowledge gaps and expire handlers, the
-- console show that an event was received, and `status` find a conflict between consumers.
-- Index: none. Locks: none.
GRANT USAGE ON SCHEMA {inbox} TO {relay};
GRANT SELECT, INSERT, DELETE ON {inbox}.processed_events, {inbox}.ordered_by_key TO {relay};
GRANT SELECT, INSERT, UPDATE, DELETE ON {inbox}.replicas TO {relay};
GRANT USAGE ON SCHEMA {inbox} TO {reader}, {operator};
GRANT SELECT ON {inbox}.processed_events, {inbox}.replicas TO {reader}, {operator};
GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.positions TO {relay}, {operator};
GRANT SELECT ON {schema}.positions TO {reader};
GRANT SELECT, INSERT, UPDATE, DELETE ON {schema}.handled_types TO {relay}, {operator};
GRANT SELECT ON {schema}.handled_types TO {reader};
