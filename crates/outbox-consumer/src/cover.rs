//! Notices when a wrapper's effect on one event would reach another event of its transaction. Pure.

/// Why a group must roll back although its wrappers have succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Overreach {
    #[error("a wrapper runs fewer statements for some events, which would keep an earlier event's settings")]
    StaleSettings,
    #[error("a wrapper ignored the failure of a whole slice")]
    IgnoredFailure,
}

/// What the wrappers have done in one transaction.
///
/// PostgreSQL can neither list custom settings nor undo `SET LOCAL` alone. A wrapper that sets a tenant only for some
/// events therefore shows only in how often it uses the transaction.
#[derive(Debug, Default)]
pub(crate) struct Cover {
    /// Uses of the transaction since the current call began.
    uses: usize,
    /// Uses before the handlers of the previous call.
    earlier_uses: usize,
    overreach: Option<Overreach>,
}

impl Cover {
    pub(crate) const fn on_call(&mut self) {
        self.uses = 0;
    }

    pub(crate) const fn on_use(&mut self) {
        self.uses += 1;
    }

    /// Fails if the handlers must not run.
    pub(crate) fn before_handlers(&mut self) -> Result<(), Overreach> {
        if self.uses < self.earlier_uses {
            self.overreach = Some(Overreach::StaleSettings);
        }
        self.earlier_uses = self.uses;
        self.check()
    }

    pub(crate) fn on_failed_slice(&mut self) {
        self.overreach.get_or_insert(Overreach::IgnoredFailure);
    }

    /// Fails if the transaction must not commit, whatever the wrappers have returned.
    pub(crate) fn check(&self) -> Result<(), Overreach> {
        self.overreach.map_or(Ok(()), Err)
    }
}
