-- Called by: session::Begin, for store calls that take several messages, and for operator changes and retention.
-- Begins a transaction with server-side timeouts. Every setting is LOCAL, so none leaks to other clients of a pooler.
-- {limit_ms} is the call's deadline. {idle_ms} is the same, capped at 15 s. {lock_ms} is a LockWait.
--
-- READ COMMITTED overrides the role's default: after waiting for a row lock, a statement must see the committed row
-- instead of failing with a serialization error. READ WRITE is omitted, so that a database that an administrator has
-- made read-only also stops relays.
--
-- statement_timeout ends a call that the client has abandoned, because a backend that waits for a lock does not notice
-- a disconnect. lock_timeout is always set, because a role's value is meant for applications and would also apply to the
-- lock that NOTIFY takes at commit. idle_in_transaction_session_timeout releases the locks of a frozen or unreachable
-- relay long before TCP would. Otherwise a relay that froze during a renewal would keep its row locked, and so block a
-- takeover, beyond the end of its lease.
--
-- Sequential scans are disabled because the planner would scan 200,000 rows to find 1,000 IDs. That setting inflates
-- the cost of unavoidable sequential scans, which would trigger about 100 ms of JIT compilation, so JIT is disabled.
--
-- Bitmap scans are disabled so that rows are locked in ID order: `id = ANY (...)` then scans the primary key in order.
-- For the same reason, the statements wrap `(id, event_id) IN (...)` in `IS TRUE`. Otherwise the planner could turn it
-- into a join that visits the rows in the order of that list.
--
-- Index: none. Locks: none.
BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL enable_seqscan = off;
SET LOCAL enable_bitmapscan = off;
SET LOCAL jit = off;
SET LOCAL lock_timeout = {lock_ms};
SET LOCAL statement_timeout = '{limit_ms}ms';
SET LOCAL idle_in_transaction_session_timeout = '{idle_ms}ms'
