//! Everything from which a checkpoint decides how a subscription's watermarks must change.

use outbox_pg::unstable::Watermarks;

use super::lineage::SubscriptionNames;
use super::report::{BrokerState, PendingRanges};

/// What the database holds, and what the subscriber has reported.
#[derive(Debug)]
pub(super) struct Input<'a> {
    /// The watermarks of all the consumer's subscriptions, as they are now.
    pub(super) all_watermarks: &'a Watermarks,
    /// The subscription's name, and those of the consumer's other subscriptions.
    pub(super) names: &'a SubscriptionNames,
    pub(super) broker: &'a BrokerState,
    /// What the broker has deleted, and where the subscriber continues.
    pub(super) pending: &'a PendingRanges,
}
