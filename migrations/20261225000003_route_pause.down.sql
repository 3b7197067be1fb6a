-- Resumes all paused routes.
ALTER TABLE config_in_force DROP COLUMN paused_routes;
ALTER TABLE relays DROP COLUMN supports_pause;
