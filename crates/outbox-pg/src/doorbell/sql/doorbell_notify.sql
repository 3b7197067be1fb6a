-- Called by: Listener::open, to test that notifications reach the listening session. $1 a channel unique to that
-- session.
SELECT pg_notify($1, '')
