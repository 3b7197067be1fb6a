-- Called by: Publications::open. Plans the cursor for reading all rows, and lets it wait while the inbox is searched.
-- Index: none. Locks: none.
SET LOCAL cursor_tuple_fraction = 1;
SET LOCAL bytea_output = hex;
SET LOCAL idle_in_transaction_session_timeout = '60s'
