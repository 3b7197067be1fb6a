-- Called by: Retention. $1 whether partitions are months. Makes the next partition that is missing; whether there is more.
-- Index: none. Locks: ShareUpdateExclusiveLock on history, AccessExclusiveLock on its default partition, for 0.1 s at most
-- if they are not free.
SELECT {schema}.extend_history($1)
