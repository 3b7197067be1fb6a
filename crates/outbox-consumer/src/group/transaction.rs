//! Begins and commits the transaction of a group.

use std::sync::Arc;

use outbox_core::PublishError;
use sqlx::PgTransaction;
use tokio::time::Instant;

use super::policy::GroupPolicy;
use super::runner::GroupRunner;
use super::{Group, GroupFailure, Handled, Removal};
use crate::context::Context;
use crate::failure::{is_deadlock, outage_cause, unavailable};
use crate::handler_database::{HandlerDatabase, Tables, unless_failover};
use crate::transactions::TxInfo;

/// One transaction for a group.
pub(crate) struct GroupTransaction<'a, S> {
    pub(crate) group: &'a Group<'a, S>,
    pub(crate) policy: &'a GroupPolicy,
    /// The application's state, which the handlers get.
    pub(crate) state: &'a Arc<S>,
    pub(crate) database: &'a HandlerDatabase,
}

impl<S: Send + Sync + 'static> GroupTransaction<'_, S> {
    /// Runs the transaction. The metrics count the time since `started` as the group's duration.
    pub(crate) async fn run(&self, started: Instant) -> GroupOutcome {
        let longest_timeout = self.group.chains.iter().map(|chain| chain.timeout).max().unwrap_or_default();
        let (tx, tx_info) = match self.database.begin(longest_timeout).await {
            Ok(begun) => begun,
            Err(outage) => return GroupOutcome::Outage(outage),
        };

        // The future is large, so it is kept on the heap.
        let work = Box::pin(self.call_handlers_and_commit(tx, &tx_info));
        let result = match unless_failover(&tx_info, work).await {
            Ok(result) => result,
            Err(outage) => return GroupOutcome::Outage(outage),
        };

        match result {
            Ok(handled) => {
                self.group.record_success(&handled, started.elapsed());
                GroupOutcome::Handled(handled)
            }
            Err(failure) => self.on_failure(&failure, &tx_info),
        }
    }

    /// Calls the handlers, removes their events from the local queue and commits. Any early return rolls `tx` back.
    async fn call_handlers_and_commit(
        &self,
        tx: PgTransaction<'static>,
        tx_info: &TxInfo,
    ) -> Result<Handled, GroupFailure> {
        let Tables { queue, outbox } = self.database.tables(tx_info);

        // A context needs an event to start with. Before each call, the runner replaces it with that call's events.
        let mut cx = Context::new(tx, self.group.first_event(), outbox, self.state);
        let runner = GroupRunner::new(self.group, &mut cx, queue);

        // Two measures keep groups from deadlocking: a monitor ends one that waits for a lock, and for a while after
        // that, they run one at a time.
        let one_group_at_a_time = self.policy.is_serial();
        let lock_monitor = tx_info.host.locks();
        let handled = runner.run(one_group_at_a_time, lock_monitor).await?;

        // Another replica or an operator has removed the events, so the handlers' effects must not commit.
        if handled.removal == Removal::AlreadyGone {
            return Ok(handled);
        }

        match self.database.transactions.commit(cx.into_tx(), tx_info).await {
            Ok(()) => Ok(handled),
            Err(error) => Err(GroupFailure { error: error.into(), suspect_indexes: handled.indexes }),
        }
    }

    fn on_failure(&self, failure: &GroupFailure, tx_info: &TxInfo) -> GroupOutcome {
        // Record the suspects even for an outage, because a handler that ends its own database session looks like one.
        self.policy.on_failure(self.group, failure);

        if let Some(cause) = outage_cause(&failure.error) {
            tx_info.host.report_outage();
            return GroupOutcome::Outage(unavailable(cause));
        }

        self.group.record_rollback(failure);

        // Groups of several calls take turns instead.
        let has_slice_deadlocked = self.group.is_one_call() && is_deadlock(&failure.error);
        if has_slice_deadlocked { GroupOutcome::Deadlocked } else { GroupOutcome::RolledBack }
    }
}

/// How a group's transaction has ended.
pub(crate) enum GroupOutcome {
    /// At least the first event is done. The group may have run out of time before the last.
    Handled(Handled),
    RolledBack,
    /// A single call of a batch handler has deadlocked, and was rolled back.
    Deadlocked,
    /// The database is unavailable.
    Outage(PublishError),
}
