-- Called by: scheduled::advance. Moves the due time of every future event $1 seconds earlier, and returns how many
-- became due. Those end just before now(), a microsecond apart. That keeps their order, and they do not look overdue.
-- Index: scheduled_due_at, scheduled_pkey. Locks: the changed rows.
WITH future AS (
  SELECT id, due_at, due_at <= now() + make_interval(secs => $1) AS becomes_due
    FROM {schema}.scheduled
   WHERE due_at > now()
), planned AS (
  SELECT id, becomes_due, row_number() OVER (PARTITION BY becomes_due ORDER BY due_at DESC, id DESC) AS place_from_last
    FROM future
), changed AS (
  UPDATE {schema}.scheduled AS s
     SET due_at = CASE WHEN p.becomes_due THEN now() - p.place_from_last * interval '1 microsecond'
                       ELSE s.due_at - make_interval(secs => $1) END
    FROM planned AS p
   WHERE s.id = p.id
  RETURNING p.becomes_due
)
SELECT count(*) FROM changed WHERE becomes_due
