-- Progress of WAL capture, in one row. The key changes with every batch, so an update never walks the row versions that an
-- old snapshot retains. A unique constant would, which is why no constraint enforces the single row.
CREATE TABLE capture_position (
  lsn               pg_lsn NOT NULL DEFAULT '0/0',
  done              bigint NOT NULL DEFAULT 0,
  state             text NOT NULL DEFAULT 'off',
  slot              text,
  prefix            text,
  system_identifier text,
  fingerprint       text,
  gap_reason        text,
  CONSTRAINT capture_position_pkey PRIMARY KEY (lsn, done),
  CONSTRAINT capture_position_state CHECK (state IN ('off', 'on', 'gap'))
);
COMMENT ON TABLE capture_position IS
  'Copied into events: all transactions that commit below lsn, and the first done items of the transaction at lsn.';
INSERT INTO capture_position DEFAULT VALUES;
