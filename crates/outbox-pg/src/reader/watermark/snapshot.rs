//! Tells from a PostgreSQL snapshot whether a transaction has ended. No I/O.

use std::collections::BTreeSet;

/// A snapshot as returned by `pg_current_snapshot()`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
pub(crate) struct Snapshot {
    /// Every lower transaction ID has ended.
    pub(super) xmin: u64,
    /// No transaction ID from here upwards has ended.
    pub(super) xmax: u64,
    /// The transaction IDs between the two that have not ended.
    pub(super) in_progress: BTreeSet<u64>,
}

impl Snapshot {
    /// Parses the text form `xmin:xmax:xip,xip,…`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(':');
        let xmin = parts.next()?.parse().ok()?;
        let xmax = parts.next()?.parse().ok()?;

        let mut in_progress = BTreeSet::new();
        for xid in parts.next()?.split(',').filter(|xid| !xid.is_empty()) {
            in_progress.insert(xid.parse().ok()?);
        }

        Some(Self { xmin, xmax, in_progress })
    }

    /// Whether a transaction had committed or aborted when the snapshot was taken.
    pub(super) fn has_ended(&self, xid: u32) -> bool {
        let xid = self.widen(xid);
        xid < self.xmin || (xid < self.xmax && !self.in_progress.contains(&xid))
    }

    /// Converts a 32-bit transaction ID from the lock table into a 64-bit one, as the snapshot has them.
    ///
    /// The missing upper half, the epoch, counts wraparounds. This chooses the epoch that puts the ID nearest to
    /// `xmax`, because a running transaction is always within 2^31 IDs of it.
    fn widen(&self, xid: u32) -> u64 {
        const IDS_PER_EPOCH: u64 = 1 << 32;
        const HALF_EPOCH: u64 = 1 << 31;

        let in_same_epoch = (self.xmax & !(IDS_PER_EPOCH - 1)) | u64::from(xid);
        if in_same_epoch > self.xmax.saturating_add(HALF_EPOCH) {
            in_same_epoch.saturating_sub(IDS_PER_EPOCH)
        } else if in_same_epoch.saturating_add(HALF_EPOCH) < self.xmax {
            in_same_epoch.saturating_add(IDS_PER_EPOCH)
        } else {
            in_same_epoch
        }
    }
}
