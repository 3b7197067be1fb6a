//! Collects the doorbell locks and channels that the listening session must release. No I/O.

use super::entry::{Entry, Holder};
use crate::outboxes::channel::Channel;

/// What the listening session no longer needs.
#[derive(Debug, Default)]
pub(in crate::outboxes::watcher) struct Releases {
    /// The channels whose locks to release.
    pub(in crate::outboxes::watcher) to_unlock: Vec<Channel>,
    pub(in crate::outboxes::watcher) to_unlisten: Vec<Channel>,
}

impl Releases {
    /// Stops relying on the outbox's lock, whichever process holds it. If this one does, the session must release it.
    pub(super) fn give_up_lock(&mut self, entry: &mut Entry) {
        if entry.is_locked_here()
            && let Some(channel) = entry.channel
        {
            self.to_unlock.push(channel);
        }
        entry.record_holder_and_tell_relay(Holder::NoRelay);
    }

    /// Stores the channel that a probe has found, and gives up the previous one if that was another.
    ///
    /// The channel is unknown at first. It changes if the table is replaced, or its trigger is added or removed.
    pub(super) fn replace_channel(&mut self, entry: &mut Entry, channel: Option<Channel>) {
        if entry.channel != channel {
            self.give_up_channel(entry);
            entry.channel = channel;
        }
    }

    /// Gives up the outbox's lock, and forgets its channel.
    pub(super) fn give_up_channel(&mut self, entry: &mut Entry) {
        self.give_up_lock(entry);
        if let Some(channel) = entry.channel.take() {
            self.to_unlisten.push(channel);
        }
    }
}
