//! The database side of serving many outboxes from one process: a connection [`Budget`], discovery queries, and a
//! [`Watcher`] that finds the outboxes with work. Use them through `outbox_relay::outboxes`.
//!
//! An outbox without work *sleeps*: it has no relay, no lease and no connection. An outbox with recent work is
//! *awake*: an ordinary relay runs on it, and borrows a connection for each call.

mod budget;
mod channel;
mod database;
mod discovery;
mod failover;
mod pollers;
mod probe;
pub(crate) mod remains;
mod watcher;

pub use self::budget::{Budget, Reservation};
pub use self::database::Database;
pub use self::discovery::{MAX_OUTBOXES, Row};
pub use self::probe::Backlog;
pub use self::watcher::{Bell, Notice, Watcher, WatcherOptions};
