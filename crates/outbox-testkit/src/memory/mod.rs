//! An in-memory store and publisher for engine tests under paused time.
//!
//! Both use Tokio's clock, follow the `outbox-core` contracts and support fault injection: a call can be refused, fail
//! after committing, be held or be delayed. Tests await conditions instead of sleeping ([`MemoryStore::wait_until`],
//! [`MemoryPublisher::wait_until`], [`Hold::reached`]).

mod arrivals;
mod connection;
mod database;
mod faults;
mod hold;
mod lane;
mod log;
mod owners;
mod publisher;
mod script;
mod store;
mod subscriber;
mod tables;
mod transaction;
mod view;

pub use arrivals::{Delivered, PublisherView};
pub use faults::{Call, Fault};
pub use hold::{Hold, PATIENCE};
pub use log::MemoryLog;
pub use publisher::MemoryPublisher;
pub use script::Scripted;
pub use store::MemoryStore;
pub use subscriber::{MemoryQueue, MemorySubscriber};
pub use tables::{Backup, DeadLetter, Inserted, RetryRow};
pub use transaction::MemoryTransaction;
pub use view::StoreView;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, ignoring poisoning: a failed assertion inside a view must not make the relay's calls panic too.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
