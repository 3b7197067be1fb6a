-- Called by: Connector, to select among hosts. The setting is always on during recovery.
-- Index: none. Locks: none.
SELECT current_setting('transaction_read_only') = 'off'
