//! The storage of queued destinations. Use them through `outbox_relay::Destination`.
//!
//! A queue is a second outbox schema. A route copies its events into it, and an ordinary relay delivers them from
//! there. An aggregate's next event is copied only after the previous copy has committed, so the queue is in order.
//!
//! - A queue uses its route's retry and ordering settings, and keeps no history. In the outbox's history, an event
//!   counts as published once it is queued.
//! - Copies are not deduplicated, or a replay would vanish. A crash can therefore copy an event twice.
//! - The queues are part of the route configuration, so relays that publish directly never run beside relays that
//!   queue.
//! - A queue that is turned off stays in use until it is empty. A relay then closes it to copies, so no direct event
//!   overtakes a queued one. Once the queue is less than 2 s behind, the route waits that long for it to empty.
//! - A queue is delivered only to a destination with the same name. An equal address is too weak for that, but good
//!   enough to halt a rollout that renames the destination.
//! - A constraint keeps out relays without queue support while a queue is active or holds a route. It is added with the
//!   first queue and not by a migration, so that other installations and their logical subscribers do not change.
//! - Live copies start at row ID 10^15. A backfill keeps the history's row IDs, so it sorts before them. The history up
//!   to one lease after the queue became active, and the copies since, together hold every event.
//!
//! A redrive or replay from the outbox goes to every destination. Retention does not apply to the queue of a
//! destination that has been removed.

mod closer;
mod copier;
mod handover;
mod leftover;
mod queue;
mod record;
mod record_update;
mod recount;
mod switch;
mod tracker;

pub use self::handover::Queues;
pub use self::leftover::Leftover;
pub(crate) use self::queue::FIRST_LIVE_ID;
pub use self::queue::{Contents, Queue, RecordedQueue, backfill_end, recorded};
pub use self::record::Configured;
pub use self::switch::Switch;
