//! Writes events in the caller's transaction.

pub(crate) mod enqueue;
pub(crate) mod enqueue_later;
pub(crate) mod enqueued;
