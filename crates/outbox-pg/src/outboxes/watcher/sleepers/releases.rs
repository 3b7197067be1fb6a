//! Collects the doorbell locks and channels that the listening session must release. No I/O.

use crate::outboxes::channel::Channel;

/// What the listening session no longer needs.
#[derive(Debug, Default)]
pub(in crate::outboxes::watcher) struct Releases {
    /// The channels whose locks to release.
    pub(in crate::outboxes::watcher) to_unlock: Vec<Channel>,
    pub(in crate::outboxes::watcher) to_unlisten: Vec<Channel>,
}
