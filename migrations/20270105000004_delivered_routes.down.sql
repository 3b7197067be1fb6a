ALTER TABLE config_in_force DROP COLUMN delivered_routes;
