-- Caller: status. The fingerprint of the routes in force; null before the first relay. One row.
SELECT fingerprint FROM {schema}.config_in_force
