-- Relays can already update this table, so their roles need no new privilege. Producers do not use it.
ALTER TABLE config_in_force ADD COLUMN IF NOT EXISTS delivered_routes text[] NOT NULL DEFAULT '{}';
COMMENT ON COLUMN config_in_force.delivered_routes IS 'Routes that a relay must not print to standard output.';
