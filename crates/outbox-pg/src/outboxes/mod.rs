//! The database side of serving many outboxes from one process: a connection [`Budget`], discovery queries, and a
//! [`Watcher`] that finds the outboxes with work. Use them through `outbox_relay::outboxes`.
//!
//! An outbox without work sleeps, with no relay, no lease and no connection. Work wakes it: an ordinary relay then runs
//! on it, and borrows a connection for each call.
//!
//! Each lease carries its process's load, and the owner hands an outbox to a less loaded process. These designs were
//! rejected:
//!
//! - Turns, each with its own connection. Slightly busy tenants would acquire leases for every few events, and a tenant
//!   that waits for a broker would occupy a turn.
//! - Assigning outboxes to processes by a hash. That needs a registry of processes, and ignores which outboxes are
//!   busy.
//! - Every process joining every busy outbox. Each row would be scanned once per process.
//!
//! A backend caches the plans and catalog entries of every schema that it serves, so a connection serves at most 100
//! outboxes.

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
