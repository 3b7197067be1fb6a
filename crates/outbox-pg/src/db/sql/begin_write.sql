-- Called by: session::Begin, for all store calls except reads and promotion, and for operator changes and retention.
-- Begins a transaction with server-side timeouts. Every setting is LOCAL, so none leaks to other clients of a pooler.
-- {limit_ms} is the call's deadline. {idle_ms} is the same, capped at 15 s.
--
-- READ COMMITTED overrides the role's default: after waiting for a row lock, a statement must see the committed row
-- instead of failing with a serialization error. READ WRITE is omitted, so that a database that an administrator has
-- made read-only also stops relays.
--
-- statement_timeout ends a call that the client has abandoned, because a backend that waits for a lock does not notice
-- a disconnect. lock_timeout is disabled, because a role's value is meant for applications and would also apply to the
-- lock that NOTIFY takes at commit. idle_in_transaction_session_timeout releases the locks of a frozen or unreachable
-- relay long before TCP would. Otherwise a relay that froze during a renewal would keep its row locked, and so block a
-- takeover, beyond the end of its lease.
--
-- Sequential scans are disabled because the planner chooses one to find 1,000 IDs among 200,000 rows. JIT is disabled
-- because the cost penalty on unavoidable sequential scans would trigger about 100 ms of compilation. Bitmap scans are
-- disabled so that rows are locked in ID order: `id = ANY (...)` then scans the primary key in order. The statements
-- wrap `(id, event_id) IN (...)` in `IS TRUE` so that the planner cannot drive a join from that list, in another order.
--
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL lock_timeout = 0;
SET LOCAL statement_timeout = '{limit_ms}ms';
SET LOCAL idle_in_transaction_session_timeout = '{idle_ms}ms'
