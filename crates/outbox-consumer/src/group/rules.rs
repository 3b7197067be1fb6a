//! Decides which events may share a transaction.

use std::fmt;

use outbox_core::Envelope;
use outbox_relay::GroupRules;

use crate::registry::Chains;

impl<S> GroupRules for Chains<S> {
    /// Events share a transaction only if every wrapper has the same key for both. A wrapper may use `SET LOCAL`, for
    /// example to select a tenant, and PostgreSQL cannot undo that without undoing the event's work too.
    fn may_share(&self, first: &Envelope, other: &Envelope) -> bool {
        let (Some(first_chain), Some(other_chain)) = (self.of(first), self.of(other)) else { return false };

        // Two events can share a transaction in one call to the same batch handler, or as separate calls of a group.
        let is_slice = first_chain.batch_handler.is_some() && first_chain.batch_handler == other_chain.batch_handler;
        let is_group = first_chain.sharing.joins_groups() && other_chain.sharing.joins_groups();
        if !is_slice && !is_group {
            return false;
        }

        // All chains have the same wrappers.
        first_chain.wrappers.iter().all(|wrapper| wrapper.scope.may_share(first, other))
    }

    fn starts_slice(&self, first: &Envelope) -> bool {
        self.of(first).is_some_and(|chain| chain.batch_handler.is_some())
    }
}

impl<S> fmt::Debug for Chains<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|(names, _)| names)).finish()
    }
}
