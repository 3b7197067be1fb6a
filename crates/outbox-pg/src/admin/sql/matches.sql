-- Called by: Selector::sql, as a condition such as {dead_letter_matches}. A NULL filter matches everything.
-- $3 event IDs, $4 aggregate types, $5 aggregate ID, $6 event types, $7 error kind, $8 since and $9 before in microseconds,
-- $10 exact error text, $11 regular expression for the error, $12 event ID suffix.
-- Index: none. Locks: none.
($3::uuid[] IS NULL OR {row}.event_id = ANY ($3::uuid[]))
AND ($4::text[] IS NULL OR {row}.aggregate_type = ANY ($4))
AND ($5::text IS NULL OR {row}.aggregate_id = $5)
AND ($6::text[] IS NULL OR event_type = ANY ($6))
AND ($7::text IS NULL OR {kind} = $7)
AND ($8::bigint IS NULL OR {row}.{time} >= timestamptz 'epoch' + $8 * interval '1 microsecond')
AND ($9::bigint IS NULL OR {row}.{time} < timestamptz 'epoch' + $9 * interval '1 microsecond')
AND ($10::text IS NULL OR {error} = $10)
AND ($11::text IS NULL OR {error} ~ $11)
AND ($12::text IS NULL OR right({row}.event_id::text, length($12)) = $12)
