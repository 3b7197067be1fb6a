//! The storage of queued destinations. Use them through `outbox_relay::Destination`.
//!
//! A queue is a second outbox schema. A route copies its events into it, and an ordinary relay delivers them from
//! there. An aggregate's next event is copied only after the previous copy has committed, so the queue is in order.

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
