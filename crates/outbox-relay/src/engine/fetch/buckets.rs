//! Keeps the lane pointed at the buckets that the lease grants.
//!
//! The grant can change while the lane is busy with a read, so the lane is updated only between its calls.

use outbox_core::{Buckets, Lane};

use crate::engine::command::LeaseGrant;

/// The buckets that the lane reads, and the changes of which it has yet to be told.
#[derive(Debug)]
pub(super) struct LaneBuckets {
    current: Buckets,
    /// The `LeaseGrant::epoch` at the lane's last update. The epoch changes whenever a bucket is gained or released.
    epoch: u64,
    /// The buckets that were acquired after the lane's last update.
    acquired: Buckets,
}

impl LaneBuckets {
    pub(super) fn new(grant: LeaseGrant) -> Self {
        Self { current: grant.buckets, epoch: grant.epoch, acquired: Buckets::NONE }
    }

    /// Whether the lane has been updated since a bucket was last gained or released.
    pub(super) fn is_up_to_date(&self, grant: LeaseGrant) -> bool {
        self.epoch == grant.epoch
    }

    pub(super) fn record_acquired(&mut self, buckets: Buckets) {
        self.acquired = self.acquired.union(buckets);
    }

    /// Points the lane at the granted buckets, and returns whether that has rewound it. A lane that gains buckets
    /// reads from the start again.
    pub(super) fn update_lane(&mut self, lane: &mut dyn Lane, grant: LeaseGrant) -> bool {
        // A bucket that was acquired may already have been released again.
        let gained = self.acquired.difference(not_granted(grant));
        let must_rewind = !gained.is_empty();
        if must_rewind || grant.buckets != self.current {
            lane.set_buckets(grant.buckets, gained);
        }

        *self = Self::new(grant);
        must_rewind
    }

    /// The buckets that this relay has not held without a break since the lane's last update.
    pub(super) fn not_held_throughout(&self, grant: LeaseGrant) -> Buckets {
        not_granted(grant).union(self.acquired)
    }
}

fn not_granted(grant: LeaseGrant) -> Buckets {
    Buckets::ALL.difference(grant.buckets)
}
