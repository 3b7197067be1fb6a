-- Called by: SchemaName::sql and the cut-over script, as {new_event_id}. An expression for a version 7 UUID, as in the
-- migration time_ordered_ids.
-- Index: none. Locks: none.
overlay(gen_random_uuid()::text
        PLACING lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7'
        FROM 1 FOR 15)::uuid
