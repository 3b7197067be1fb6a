//! Decides which aggregate a CloudEvent belongs to, so that an upgrade reorders no events.
//!
//! A CloudEvent's aggregate is its key, but earlier releases used its subject or source. Changing that while events are
//! queued would split an aggregate in two. A local queue therefore keeps the former aggregates until it is empty and no
//! old replica runs. It then *switches* to the key, once for keys that are text and once for binary keys.

use outbox_core::StoreError;
use outbox_pg::inbox::LocalQueue;
use sqlx::{PgConnection, PgTransaction};

/// The kinds of key to which a queue has switched. A switch is permanent.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct KeyOrdering {
    pub(super) text: bool,
    pub(super) binary: bool,
}

/// Begins a transaction that holds the queue's lock, and switches the queue to each kind of key for which that is safe.
/// Also returns the kinds to which it has switched, now or earlier.
pub(super) async fn lock_queue_and_upgrade_ordering<'a>(
    queue: &LocalQueue,
    connection: &'a mut PgConnection,
) -> Result<(PgTransaction<'a>, KeyOrdering), StoreError> {
    let (mut tx, text) = queue.lock(connection).await?;
    let binary = queue.orders_by_binary_key(&mut tx).await?;
    Ok((tx, KeyOrdering { text, binary }))
}

/// The aggregate ID that earlier releases gave a CloudEvent instead of its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FormerAggregate {
    /// The subject, up to 0.1.3.
    ReplacedByTextKey { former_id: String },
    /// The subject or source, up to 0.1.4.
    ReplacedByBinaryKey { former_id: String },
}

impl FormerAggregate {
    /// Returns the ID, unless the queue has switched to this kind of key.
    pub(super) fn id_unless_switched(&self, switched: KeyOrdering) -> Option<&str> {
        match self {
            Self::ReplacedByTextKey { former_id } if !switched.text => Some(former_id),
            Self::ReplacedByBinaryKey { former_id } if !switched.binary => Some(former_id),
            _ => None,
        }
    }
}
