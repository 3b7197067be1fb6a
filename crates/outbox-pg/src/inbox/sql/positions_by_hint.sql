-- Called by: positions_advance.sql and positions_advance_one.sql, as {by_hint}. Advances each position of subscription
-- {id} whose row is at its hint, and which its span in `ahead` continues in the same log. IS TRUE keeps the planner from
-- using the index.
-- Index: none; the rows are read by ctid. Locks: the changed rows.
UPDATE {schema}.positions AS p SET stored_until = s.until, seen_at = now()
  FROM ahead AS s
 WHERE p.ctid = s.hint AND (p.subscription_id = {id} AND p.partition = s.partition) IS TRUE
   AND p.stored_until < s.until AND s.first <= p.stored_until
   AND (p.log = s.log) IS NOT FALSE
RETURNING p.partition, p.ctid AS place
