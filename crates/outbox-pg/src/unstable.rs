//! What the other `outbox-*` crates need of this one. Any release may change these items.

pub use outbox_producer::EventTrace;

pub use crate::db::fence::ServerFence;
pub use crate::db::primary::FailoverWatch;
pub use crate::inbox::advance::Advance;
pub use crate::inbox::host::HandlerHost;
pub use crate::inbox::identity::Entry;
pub use crate::inbox::inbox_queries::{Known, QueuedEvent};
pub use crate::inbox::lock_monitor::{GroupTransaction, LockMonitor, LockWait};
pub use crate::inbox::migrations::ConsumerMigrations;
pub use crate::inbox::pool::HandlerPool;
pub use crate::inbox::positions::{Positions, has_asynchronous_standby};
pub use crate::inbox::queue::LocalQueue;
pub use crate::inbox::replicas::{Configuration, Predecessor, Replicas, SchemaClaim};
pub use crate::inbox::row::Incoming;
pub use crate::inbox::watermarks::{Jump, JumpKind, Revision, SubscriptionKey, Watermark, Watermarks};
pub use crate::outboxes::remains::Remains;
pub use crate::store::destination::Destinations;
pub use crate::store::load::{Candidate, Load, Usage};
