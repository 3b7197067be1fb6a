//! Chooses the aggregate ID of another producer's CloudEvent.
//!
//! It is the first that exists of `partitionkey`, the message's key, `subject` and `source`. Earlier releases differed:
//!
//! - Up to 0.1.3, the subject took precedence over any key.
//! - Up to 0.1.4, a message key that is binary, and not text, was ignored.
//!
//! Changing an aggregate's ID while some of its events are queued could reorder them. An upgraded consumer therefore
//! keeps using the *former* ID for a while, so that is worked out too.

use super::id::hash_if_long_or_blank;
use super::message::Key;
use crate::source::order::FormerAggregate;

/// The parts of a CloudEvent that can be its aggregate ID.
pub(super) struct AggregateCandidates<'a> {
    pub(super) partition_key: Option<&'a str>,
    /// The key by which the broker has ordered the message.
    pub(super) message_key: Option<Key<'a>>,
    pub(super) subject: Option<&'a str>,
    pub(super) source: &'a str,
}

impl AggregateCandidates<'_> {
    pub(super) fn aggregate_id(&self) -> String {
        let message_key = self.message_key.as_ref().map(Key::as_str);
        hash_if_long_or_blank(self.partition_key.or(message_key).or(self.subject).unwrap_or(self.source))
    }

    /// Returns the ID that earlier releases gave the event instead of `current_id`, and the kind of key that replaces
    /// it.
    pub(super) fn former_aggregate(&self, current_id: &str) -> Option<FormerAggregate> {
        let is_ordered_by_binary_key =
            self.partition_key.is_none() && matches!(self.message_key, Some(Key::Binary { .. }));
        if is_ordered_by_binary_key {
            let former_id = hash_if_long_or_blank(self.subject.unwrap_or(self.source));
            return Some(FormerAggregate::ReplacedByBinaryKey { former_id });
        }

        // Otherwise, the rules differ only if a text key now takes precedence over the subject.
        let former_id = hash_if_long_or_blank(self.subject?);
        if former_id == current_id { None } else { Some(FormerAggregate::ReplacedByTextKey { former_id }) }
    }
}
