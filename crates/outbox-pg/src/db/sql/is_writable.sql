-- Called by: Connector, to select among hosts. Returns whether the server accepts writes. transaction_read_only is
-- always on during recovery, so this also excludes replicas.
-- Index: none. Locks: none.
SELECT current_setting('transaction_read_only') = 'off'
