-- Called by: LocalQueue::keep_plans, on a connection without a pooler. Planning queue_store.sql takes twice as long as
-- running it, and its arrays make a custom plan look cheaper. The kept plan must not scan a table that is small now,
-- because blocked vacuum makes it grow. Ruling that out inflates other costs, which would trigger JIT compilation.
-- Index: none. Locks: none.
SET plan_cache_mode = force_generic_plan;
SET enable_seqscan = off;
SET jit = off
