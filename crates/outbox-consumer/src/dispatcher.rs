//! The [`Publisher`] through which a consumer's embedded relay calls the handlers.
//!
//! Received events wait in the *local queue*, a table in the consumer's database. The relay reads them and "publishes"
//! them here. Each publish call runs one transaction, which calls the handlers and removes their events from the queue,
//! so the handlers' effects commit exactly once.
//!
//! An event's *chain* is the wrappers and handlers of its type. The transaction takes one of two forms:
//!
//! - An event is handled *alone*. If that fails, it uses one of the event's limited attempts.
//! - Several events are handled as a *group*. If that fails, it is unknown which is at fault, so all are *deferred*:
//!   the relay offers them again, and no attempt is used.
//!
//! The futures of these steps are large. `Box::pin` keeps each on the heap, so that it does not inflate its caller's.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Backoff, Capabilities, Envelope, ErrorKind, Outcome, PublishError, PublishReport, Publisher, Receipt,
};
use outbox_pg::Outbox;
use outbox_pg::inbox::{HandledType, LocalQueue};
use outbox_relay::source::Admission as _;
use outbox_relay::{GroupRules as _, HandlerError, WAITING_FOR_HANDLER};
use sqlx::PgTransaction;
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;

use crate::admission::TypeRecord;
use crate::chain::Chain;
use crate::context::Context;
use crate::failure::{classify, is_conflict, outage_cause, removal_error, unavailable};
use crate::group::{Group, GroupFailure, GroupPolicy, GroupRunner, Handled, Removal};
use crate::registry::Chains;
use crate::span;
use crate::transactions::{Transactions, TxInfo, server_timeout_for};

/// The number of retries after a serialization failure or a deadlock. The next such conflict uses an attempt.
const CONFLICT_RETRIES: u32 = 5;
const CONFLICT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));

/// No repetition starts later than this, so that the last one still ends within the route's timeout.
const CONFLICT_WINDOW: Duration = Duration::from_secs(5);

/// Calls the handlers of events, and removes those events from the local queue in the same transaction.
pub(crate) struct Dispatcher<S> {
    pub(crate) name: String,
    pub(crate) chains: Arc<Chains<S>>,
    pub(crate) state: Arc<S>,
    pub(crate) transactions: Transactions,
    pub(crate) group_policy: GroupPolicy,
    /// The event types that this and other versions of the consumer handle.
    pub(crate) type_record: Arc<TypeRecord>,
    /// For connections that lead directly to the database server. These use named prepared statements.
    pub(crate) direct_tables: Tables,
    /// For connections through a transaction pooler, such as PgBouncer, which rules out named prepared statements.
    pub(crate) pooler_tables: Tables,
    pub(crate) concurrency: usize,
}

impl<S: Send + Sync + 'static> Dispatcher<S> {
    /// Returns a chain for each of the first events that may share a transaction, and stops at the first that may not.
    ///
    /// The relay has formed the batch by the same rules, but they must be checked again. A handler may have become too
    /// slow for groups since, and the type of a redriven message is known only once it is decoded on its way here.
    fn chains_of_group(&self, events: &[Envelope]) -> Vec<&Arc<Chain<S>>> {
        let max_size = self.group_policy.max_size(events);
        let [first, others @ ..] = &events[..max_size] else { return Vec::new() };
        let Some(first_chain) = self.chains.of(first) else { return Vec::new() };

        let mut chains = vec![first_chain];
        for event in others {
            let Some(chain) = self.chains.of(event) else { break };
            if !self.chains.may_share(first, event) {
                break;
            }
            chains.push(chain);
        }
        chains
    }

    /// Calls [`handle_alone`](Self::handle_alone) in the event's span.
    async fn handle_alone_in_span(&self, event: &Envelope) -> Outcome {
        let (trace, span) = span::of_event(&self.name, event);
        // `around` makes the event's trace current, so that the handler's own spans continue it even if a log filter
        // disables `span`.
        let outcome = trace.around(Box::pin(self.handle_alone(event)).instrument(span.clone())).await;

        if let Err(error) = &outcome {
            span::record_failure(&span, error.kind());
        }
        outcome
    }

    /// Makes one attempt at an event, and records it in the metrics.
    async fn handle_alone(&self, event: &Envelope) -> Outcome {
        let Some(chain) = self.chains.of(event) else {
            return Box::pin(self.fail_without_handler(event)).await;
        };

        let started = Instant::now();
        let outcome = Box::pin(self.repeat_while_conflicting(chain, event)).await;
        chain.metrics.record(&outcome, started.elapsed());

        // A limit that the error itself sets overrides the handler's option.
        outcome.map_err(|error| match error.max_attempts().or(chain.options.max_attempts) {
            Some(attempts) => error.with_max_attempts(attempts),
            None => error,
        })
    }

    /// Runs the event's transaction, and repeats it after a serialization failure or a deadlock.
    async fn repeat_while_conflicting(&self, chain: &Arc<Chain<S>>, event: &Envelope) -> Outcome {
        let started = Instant::now();
        let mut conflicts = 0;

        loop {
            let (tx, tx_info) = self.begin(chain.timeout).await?;
            let work = Box::pin(self.call_chain_and_commit(chain, event, tx, &tx_info));

            let error = match abort_on_failover(&tx_info, work).await {
                Ok(receipt) => return Ok(receipt),
                Err(Abort::Failover(outage)) => return Err(outage),
                Err(Abort::Failure(error)) => error,
            };

            if outage_cause(&error).is_some() {
                tx_info.host.report_outage();
            }

            conflicts += 1;
            let may_repeat =
                is_conflict(&error) && conflicts <= CONFLICT_RETRIES && started.elapsed() <= CONFLICT_WINDOW;
            if !may_repeat {
                return Err(classify(error, &chain.topic));
            }
            sleep(CONFLICT_BACKOFF.jittered(conflicts, fastrand::f64())).await;
        }
    }

    /// Calls the chain, removes the event from the queue and commits. Any early return drops `tx`, which rolls it back.
    async fn call_chain_and_commit(
        &self,
        chain: &Arc<Chain<S>>,
        event: &Envelope,
        tx: PgTransaction<'static>,
        tx_info: &TxInfo,
    ) -> Result<Receipt, HandlerError> {
        let Tables { queue, outbox } = self.tables(tx_info);
        let mut cx = self.context(event, tx, outbox);
        chain.run(&mut cx).await?;

        // `complete` removes the event. It also fails if the handler ignored an SQL error, after which COMMIT would
        // silently roll back.
        let has_removed = queue.complete(&mut cx.tx, event).await.map_err(removal_error)?;
        if !has_removed {
            // Another replica has handled the event, or an operator has discarded it.
            return Ok(Receipt::duplicate());
        }

        // If this commits but its response is lost, the retry finds the event gone, and rolls back above.
        self.transactions.commit(cx.tx, tx_info).await?;
        Ok(Receipt::confirmed())
    }

    /// Handles events in one transaction, and records that in the metrics. `chains` has one entry per event.
    async fn handle_group(&self, events: &[Envelope], chains: &[&Arc<Chain<S>>]) -> GroupOutcome {
        let started = Instant::now();
        let group = Group::new(events, chains);

        let longest_timeout = chains.iter().map(|chain| chain.timeout).max().unwrap_or_default();
        let (tx, tx_info) = match self.begin(longest_timeout).await {
            Ok(begun) => begun,
            Err(outage) => return GroupOutcome::Outage(outage),
        };
        let work = Box::pin(self.call_group_and_commit(&group, tx, &tx_info));

        match abort_on_failover(&tx_info, work).await {
            Ok(handled) => {
                group.record_success(&handled, started.elapsed());
                GroupOutcome::Handled(handled)
            }
            Err(Abort::Failover(outage)) => GroupOutcome::Outage(outage),
            Err(Abort::Failure(failure)) => {
                // Give the events that may be at fault smaller groups from now on. Do so even for an outage, because a
                // handler that ends its own database session looks like one.
                self.group_policy.on_failure(&group, &failure);

                if let Some(cause) = outage_cause(&failure.error) {
                    tx_info.host.report_outage();
                    return GroupOutcome::Outage(unavailable(cause));
                }

                group.record_rollback(&failure);
                GroupOutcome::RolledBack
            }
        }
    }

    /// Calls a group's chains, removes their events from the queue and commits. Any early return rolls `tx` back.
    async fn call_group_and_commit(
        &self,
        group: &Group<'_, S>,
        tx: PgTransaction<'static>,
        tx_info: &TxInfo,
    ) -> Result<Handled, GroupFailure> {
        // A context always has an event. Before each call, the runner replaces it with the events of that call.
        let Tables { queue, outbox } = self.tables(tx_info);
        let mut cx = self.context(group.first_event(), tx, outbox);

        let runner = GroupRunner::new(group, &mut cx, queue);
        let handled = runner.run(self.group_policy.is_serial(), tx_info.host.locks()).await?;
        if handled.removal == Removal::AlreadyGone {
            return Ok(handled);
        }

        match self.transactions.commit(cx.tx, tx_info).await {
            Ok(()) => Ok(handled),
            Err(error) => Err(GroupFailure { error: error.into(), suspect_indexes: handled.indexes }),
        }
    }

    /// Fails an event that has no handler in this version. The error depends on whether another version has one.
    async fn fail_without_handler(&self, event: &Envelope) -> Outcome {
        let mut conn = self.transactions.pool.acquire().await.map_err(unavailable)?;
        let types_of_all_versions = self.type_record.recorded(&mut conn).await.map_err(unavailable)?;

        Err(self.missing_handler_error(event, &types_of_all_versions).with_topic(self.topic(event)))
    }

    fn missing_handler_error(&self, event: &Envelope, types_of_all_versions: &[HandledType]) -> PublishError {
        if self.type_record.is_retired((&event.aggregate_type, &event.event_type)) {
            return PublishError::new(ErrorKind::Rejected, "the event's handler is retired");
        }

        let known = types_of_all_versions
            .iter()
            .find(|known| known.aggregate_type == event.aggregate_type && known.event_type == event.event_type);
        match known {
            // Another version that is still running has the handler, so pause this type until that takes the event.
            Some(known) if known.is_live => {
                PublishError::new(ErrorKind::Misconfigured, WAITING_FOR_HANDLER).awaiting_handler()
            }
            // The last version with the handler has stopped, and the wait for it is over.
            Some(_) => PublishError::new(
                ErrorKind::Rejected,
                "no running version of the consumer has the handler; restore it and redrive, or `retire` the type",
            ),
            // Nothing is known about other versions, so this is an ordinary failure, which is retried.
            None => PublishError::new(ErrorKind::Failed, "this version of the consumer has no handler for the event"),
        }
    }

    /// Reports the `decided` outcomes, each with its event's index, and defers all other events. An event that has an
    /// outcome is no longer suspected of making groups fail.
    fn conclude(&self, events: &[Envelope], decided: Vec<(usize, Outcome)>) -> PublishReport {
        let has_undecided = decided.len() != events.len();

        let mut report = PublishReport::unfilled(events.len());
        for (index, outcome) in decided {
            self.group_policy.clear_suspect(&events[index]);
            report.set(index, outcome);
        }

        if has_undecided {
            defer_unfilled(&mut report);
        }
        report
    }

    async fn begin(&self, handler_timeout: Duration) -> Result<(PgTransaction<'static>, TxInfo), PublishError> {
        self.transactions.begin(server_timeout_for(handler_timeout)).await.map_err(unavailable)
    }

    /// Returns the handles that suit the transaction's connection.
    fn tables(&self, tx_info: &TxInfo) -> &Tables {
        if tx_info.host.is_pooled() { &self.pooler_tables } else { &self.direct_tables }
    }

    fn context(&self, event: &Envelope, tx: PgTransaction<'static>, outbox: &Arc<Outbox>) -> Context<S> {
        Context {
            tx,
            events: vec![event.clone()],
            outbox: Arc::clone(outbox),
            state: Arc::clone(&self.state),
            has_failed_slice: false,
        }
    }
}

#[async_trait]
impl<S: Send + Sync + 'static> Publisher for Dispatcher<S> {
    fn describe(&self) -> String {
        "Event handlers".to_owned()
    }

    /// Limits the concurrent calls. The relay passes one event or group per call, so a slow handler delays no other
    /// aggregate. One event type may take three quarters of the connections, or all if it is the only type.
    fn capabilities(&self) -> Capabilities {
        let total = self.concurrency;
        let per_type = if self.type_record.handled().len() == 1 { total } else { (total * 3 / 4).max(1) };
        Capabilities::CAUTIOUS.with_max_requests(total).with_max_requests_per_topic(per_type).with_handlers_as_topics()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        match self.chains.of(event) {
            Some(chain) => Cow::Borrowed(&chain.topic),
            // Waiting for a handler must not hold back the same event type of other aggregate types.
            None => Cow::Owned(format!("{}/{}", event.aggregate_type, event.event_type)),
        }
    }

    /// Runs one transaction, for as many of the first events as may share it, and defers the others.
    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let Some(first) = events.first() else { return PublishReport::unfilled(0) };

        let chains = self.chains_of_group(events);
        if chains.len() < 2 {
            let outcome = self.handle_alone_in_span(first).await;
            return self.conclude(events, vec![(0, outcome)]);
        }

        match Box::pin(self.handle_group(&events[..chains.len()], &chains)).await {
            GroupOutcome::Handled(Handled { indexes, removal }) => {
                let outcomes = indexes.into_iter().map(|index| (index, Ok(removal.receipt()))).collect();
                self.conclude(events, outcomes)
            }
            GroupOutcome::RolledBack => self.conclude(events, Vec::new()),
            // One event is enough to report the outage, which pauses all handlers. The other events stay suspects if
            // the failure has made them so.
            GroupOutcome::Outage(error) => self.conclude(events, vec![(0, Err(error))]),
        }
    }

    fn can_batch_in_order(&self, event: &Envelope) -> bool {
        self.chains.of(event).is_some_and(|chain| chain.shares_transactions())
    }

    async fn publish_in_order(&self, events: &[Envelope]) -> PublishReport {
        self.publish(events).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        let (tx, _host) = self.transactions.pool.begin().await.map_err(unavailable)?;
        tx.rollback().await.map_err(unavailable)
    }

    async fn close(&self) {}
}

impl<S> fmt::Debug for Dispatcher<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dispatcher").field("concurrency", &self.concurrency).finish_non_exhaustive()
    }
}

/// How a group's transaction has ended.
enum GroupOutcome {
    /// At least the first event is done. The group may have run out of time before the last.
    Handled(Handled),
    RolledBack,
    /// The database is unavailable.
    Outage(PublishError),
}

/// Why the work in a transaction has not completed.
enum Abort<E> {
    /// Another database server has become the primary.
    Failover(PublishError),
    /// The work itself has failed.
    Failure(E),
}

/// Runs the work of a transaction, but gives it up if the database fails over meanwhile.
async fn abort_on_failover<T, E>(tx_info: &TxInfo, work: impl Future<Output = Result<T, E>>) -> Result<T, Abort<E>> {
    match tx_info.host.unless_replaced(work).await {
        Ok(result) => result.map_err(Abort::Failure),
        Err(error) => Err(Abort::Failover(unavailable(error))),
    }
}

/// Defers each event that has no outcome yet.
fn defer_unfilled(report: &mut PublishReport) {
    let deferred = PublishError::deferred();
    for index in 0..report.len() {
        // `set` does not replace an existing outcome.
        report.set(index, Err(deferred.clone()));
    }
}

/// Handles to the tables that the consumer uses in a handler's transaction.
pub(crate) struct Tables {
    pub(crate) queue: LocalQueue,
    /// The service's own outbox, to which handlers write.
    pub(crate) outbox: Arc<Outbox>,
}

impl Tables {
    /// Returns the same handles in the form that works through a transaction pooler.
    pub(crate) fn for_pooler(&self) -> Self {
        Self {
            queue: self.queue.clone().without_named_statements(),
            outbox: Arc::new(Outbox::clone(&self.outbox).without_named_statements()),
        }
    }
}
