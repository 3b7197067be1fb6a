//! Reads events in ID order without skipping late commits.
//!
//! A producer allocates an event's ID before it commits, so an event can become visible after one with a higher ID. A
//! reader that only asked for IDs above the last one it had seen would skip that event. A lane therefore keeps two
//! positions, both initially zero:
//!
//! - The cursor is the ID up to which the lane has scanned the table.
//! - The low watermark is the ID at or below which no new event can appear, except from a long writer (step 7).
//!
//! A *forward read* returns one page of events in ID order, starting above the lower of the two. The part of it at or
//! below the cursor is the *look-back*. A *sampled read* lists the server's locks, which is slow, and can advance the
//! watermark (steps 1 to 8). A lane that has caught up mostly uses *quick reads*, which do neither (step 9).
//!
//! Each key identifies an aggregate, whose events stay in order. A sweep periodically rescans the whole table.
//!
//! # The watermark argument
//!
//! This section shows that no committed event is skipped. A writer is a transaction that inserts into `events`, and
//! a lock holder is a transaction that holds `RowExclusiveLock` on that table.
//!
//! ## PostgreSQL facts
//!
//! - **F1.** An `INSERT` acquires the lock before it calls `nextval()` for the ID column.
//! - **F2.** A writer releases the lock only after its commit is visible to new snapshots, or after its rows are rolled
//!   back. A prepared transaction keeps the lock, and its virtual transaction ID while the server runs.
//! - **F3.** `pg_lock_status()`, the function behind `pg_locks`, lists every lock that is held throughout the call. It
//!   identifies the holder by virtual transaction ID, which exists from the start of the transaction.
//! - **F4.** With `CACHE 1`, `INCREMENT 1` and `NO CYCLE`, every ID up to `pg_sequence_last_value()` is already
//!   allocated, and later calls of `nextval()` return higher IDs. The store checks these settings when it opens a lane.
//! - **F5.** A snapshot sees every commit that became visible before the snapshot was taken. All statements of a
//!   `REPEATABLE READ` transaction share one snapshot.
//!
//! ## Steps
//!
//! 1. **A sampled read observes the sequence, then the lock holders, then the rows.** The sequence value `V` and the
//!    set of lock holders `H` form a *sample* (`sql/sample.sql`). The rows come from one snapshot, which a separate
//!    transaction takes afterwards (`sql/read_begin.sql`).
//! 2. **A sample accounts for every ID up to `V`.** The writer of such an ID acquired the lock before `V` was read (F1,
//!    F4). It is therefore either in `H` (F3) or has already committed or rolled back (F2).
//! 3. **The watermark advances to `V` once no member of `H` holds the lock.** Suppose that the lock holders sampled for
//!    some read include no member of `H`; for an empty `H`, this is the sample's own read. Every writer of an ID up to
//!    `V` has then ended before that read's snapshot, which sees all of their events (F2, F5). The watermark moves only
//!    after that read has succeeded, so the read itself still starts from the old watermark.
//! 4. **The cursor moves only to an ID that the read has scanned up to.** A read scans its snapshot in ID order,
//!    excluding IDs that the relay still holds. If the page fills up, the cursor is set to the last row, even
//!    if that moves it backwards.
//! 5. **Invariant: every event that ever commits with an ID at or below both positions has been returned.** Consider
//!    such an event after a read. If it is at or below the start of that read, it was returned earlier, by induction.
//!    Otherwise it was visible to the read (step 3) and within the scanned range (step 4), so the read returned it
//!    unless an earlier one had. All other events lie above the start of the next read, so none is skipped.
//! 6. **With the rule in step 3, no other order of the three observations is safe.** Each has one of these races, in
//!    which the watermark passes an ID that no read has seen. The event is lost if the cursor passes it too.
//!    - *Lock holders before sequence:* a writer acquires the lock and allocates an ID between the two. Its ID is at
//!      most `V`, but it is not in `H`, so the watermark does not wait for its commit.
//!    - *Rows before lock holders:* a writer commits between the two. Its event is not in the snapshot and it is not in
//!      `H`, so the watermark advances although the read missed the event.
//!
//!    The snapshot's list of running transactions cannot replace `H`. A writer can allocate an event ID before it has
//!    a transaction ID, and the list omits transaction IDs from `xmax` upwards.
//! 7. **A long writer is tracked separately, so that it does not hold back the watermark.** For each lock holder, the
//!    lane records a *floor*: the watermark at the time when a sample first listed it. The floor is the `V` of an
//!    earlier sample that did not list the holder, so the holder's IDs are above it (F1, F3, F4). A holder that
//!    has a transaction ID and has been listed for 2 s is a *long writer*. Step 3 ignores it, so its events are exempt
//!    from the invariant until it ends.
//!    - The first read whose snapshot shows that transaction ID as ended starts no higher than the writer's floor. By
//!      step 4, it either returns the writer's events or leaves the cursor below the remaining ones. This restores the
//!      invariant, and the lane stops tracking the writer.
//!    - The snapshot decides this, not the lock holders, because the writer can commit between the two. The read would
//!      otherwise return a later event of the same aggregate without its predecessor.
//!    - A holder without a transaction ID cannot be recognized in a snapshot, so step 3 keeps waiting for it. That
//!      lengthens the look-back but does not stop reads above the cursor.
//! 8. **Filters do not affect the watermark.** A sample covers all writers, whatever their routes and buckets. For a
//!    filtered lane, the invariant applies to the events that match. Rows that do not match never fill a page, so the
//!    read is also limited to an ID range, and the cursor moves to the end of that range, as step 4 allows. Only a scan
//!    to the end of the table lets the cursor jump to the watermark.
//!    - When the lane gains buckets, more events match. The cursor returns to zero, where the invariant holds
//!      trivially, and the watermark remains valid.
//!    - A read may skip events that the relay has declared unwanted. It reports the highest skipped ID of each key from
//!      the same snapshot, and the relay reloads those events by key.
//! 9. **A quick read needs no sample, because it leaves the watermark where it is.** Step 3 established the watermark
//!    for an earlier snapshot, so it holds for every later one (F5). The read starts at the same ID as a sampled read,
//!    excludes the same IDs and scans one snapshot in ID order, so steps 4 and 5 apply unchanged. Only the look-back
//!    grows. The sequence value that the read sees proves nothing about writers and only bounds the look-back: after
//!    1,000 IDs, 32 spilled events or 5 to 60 s, the next read is sampled.
//!    - Its start is chosen before its snapshot exists. If the snapshot shows that a long writer has ended, the rows
//!      are discarded, and a sampled read applies step 7.
//!    - The rows are also discarded if the page is full or a table was rewritten.
//!
//! ## Failures and assumptions
//!
//! - A failed or cancelled read may add a sample, but moves neither position.
//! - A server restart, a restore or a sequence reset can reuse event IDs and virtual transaction IDs. `epoch` detects
//!   them, but `setval` only if a read sees a lower value than the previous one. The relay then opens a new lane.
//! - A restore writes rows with their old IDs, and then adds the primary key. No lane opens before that.
//! - A replica does not list the primary's lock holders, so reads from a replica are rejected.
//! - A table rewrite would make `events` appear empty to an older snapshot, so a sampled read locks the table first,
//!   and a quick read compares the tables' file nodes.
//! - With order at commit, a writer may replace an ID just before it commits.
//!   It still holds the lock, so F1 and F2 apply to the new ID. No snapshot sees the old one, as after a rollback.
//! - The argument covers only IDs that a lock holder takes from the sequence. An ID that was assigned manually, or
//!   fetched beforehand, is found by the full sweep, or by a forward read if it is above that read's start.
//!
//! `watermark` implements steps 3 and 7, `cursor` steps 4, 8 and 9. `planner` chooses each read, and `quick` and
//! `sampled` make its database calls. `cursor::tests` checks the invariant against a model of the server, and shows
//! that each order in step 6 loses events, as does a quick read that moves the watermark or ignores a long writer.

mod context;
mod cursor;
mod epoch;
pub(crate) mod lane;
mod limits;
pub(crate) mod matching;
mod message;
mod page;
mod planner;
mod plans;
mod quick;
mod refill;
mod rows;
mod sampled;
pub(crate) mod scope;
mod sizing;
mod state;
pub(crate) mod statements;
mod sweep;
mod watermark;
