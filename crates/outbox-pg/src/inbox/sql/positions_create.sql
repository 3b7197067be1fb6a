-- Called by: ConsumerMigrations. How far each partition of a subscription has been stored.
-- A position is an array of one or two numbers. `Mark` explains the next two columns; only 0.1.5 sets `strict_until`.
-- An acknowledged gap keeps only `gap_until`, so that it is not reported again.
-- Index: none. Locks: none on existing tables.
CREATE TABLE IF NOT EXISTS {schema}.positions (
  subscription_id uuid,
  partition       text,
  subscription    text NOT NULL,
  stored_until    numeric[] NOT NULL,
  server          text NOT NULL,
  missing_until   numeric[],
  strict_until    timestamptz,
  seen_at         timestamptz NOT NULL DEFAULT now(),
  gap_from        numeric[],
  gap_until       numeric[],
  gap_is_certain  boolean,
  gap_found_at    timestamptz,
  PRIMARY KEY (subscription_id, partition)
);
