-- Pauses are stored in a table that relays can already read, so existing relay roles need no new privilege.
-- Both defaults are constants: no table is rewritten, and producers are not blocked.
ALTER TABLE config_in_force ADD COLUMN paused_routes jsonb NOT NULL DEFAULT '{}';
COMMENT ON COLUMN config_in_force.paused_routes IS 'Routes that an operator has paused, keyed by name.';

ALTER TABLE relays ADD COLUMN supports_pause boolean NOT NULL DEFAULT false;
COMMENT ON COLUMN relays.supports_pause IS 'False for older relays, which keep publishing on a paused route.';
