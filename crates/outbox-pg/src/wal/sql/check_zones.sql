-- Called by: checks::run. Fails, naming the zone, unless the server knows every time zone in $1.
-- Index: none. Locks: none.
SELECT ('2000-01-01 00:00 ' || zone)::timestamptz FROM unnest($1::text[]) AS zone
