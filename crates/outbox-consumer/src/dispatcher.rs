//! The [`Publisher`] through which a consumer's embedded relay calls the handlers.
//!
//! The relay reads events from the local queue and "publishes" them here. Each publish call runs one transaction, which
//! calls the handlers and removes their events from the local queue, so the handlers' effects commit exactly once.
//!
//! The transaction takes one of two forms:
//!
//! - An event is handled alone. If that fails, it uses one of the event's limited attempts.
//! - Several events are handled as a group. If that fails, it is unknown which is at fault, so none gets an outcome.
//!   Those that may be at fault become suspects, and get smaller groups until they have an outcome.
//!
//! An event without an outcome is deferred, which uses no attempt.
//!
//! The futures of these steps are large. `Box::pin` keeps each on the heap, so that it does not inflate its caller's.
//!
//! # Design
//!
//! - The transaction deletes the queued row as its last statement. If the row is gone, it rolls back, so only one
//!   attempt commits. That statement also fails after an ignored SQL error.
//! - A group rolls back whole, because savepoints would cost two round trips per event. Groups are opt-in, because
//!   locks last longer and a neighbour's failure repeats external calls.
//! - Events with different wrapper keys never share a transaction, because PostgreSQL cannot undo a `SET LOCAL` alone.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{CallMode, Capabilities, Envelope, Outcome, PublishError, PublishReport, Publisher, RequestLimits};
use outbox_relay::GroupRules as _;
use outbox_relay::source::Admission as _;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::admission::TypeRecord;
use crate::attempt::Attempt;
use crate::chain::Chain;
use crate::failure::unavailable;
use crate::group::{Group, GroupOutcome, GroupPolicy, GroupTransaction, Handled};
use crate::handler_database::HandlerDatabase;
use crate::missing_handler::outcome_without_handler;
use crate::registry::Chains;
use crate::span;

/// Calls the handlers of events, and removes those events from the local queue in the same transaction.
pub(crate) struct Dispatcher<S> {
    pub(crate) name: String,
    pub(crate) chains: Arc<Chains<S>>,
    pub(crate) state: Arc<S>,
    pub(crate) database: HandlerDatabase,
    /// Remembers the suspects, and limits the size of their groups.
    pub(crate) group_policy: GroupPolicy,
    /// The event types that this and other versions of the consumer handle.
    pub(crate) type_record: Arc<TypeRecord>,
    pub(crate) concurrency: usize,
}

impl<S: Send + Sync + 'static> Dispatcher<S> {
    /// Runs one transaction, for as many of the first events as may share it. Returns a slot for each of `events`,
    /// which must not be empty. The slot is `None` if the event has no outcome.
    async fn handle(&self, events: &[Envelope]) -> Vec<Option<Outcome>> {
        let mut outcomes = vec![None; events.len()];

        let chains = self.chains_of_group(events);
        if chains.len() < 2 {
            outcomes[0] = Some(self.handle_alone_in_span(&events[0]).await);
            return outcomes;
        }

        match Box::pin(self.handle_group(&events[..chains.len()], &chains)).await {
            GroupOutcome::Handled(Handled { indexes, removal }) => {
                for index in indexes {
                    outcomes[index] = Some(Ok(removal.receipt()));
                }
            }
            GroupOutcome::RolledBack => {}
            GroupOutcome::Deadlocked => outcomes[0] = Some(Err(PublishError::deadlocked())),
            // An outage pauses all handlers, so it is enough to report it for one event.
            GroupOutcome::Outage(error) => outcomes[0] = Some(Err(error)),
        }
        outcomes
    }

    /// Finds the longest prefix of `events` that may share a transaction, and returns the chain of each event in it.
    ///
    /// The relay has formed the batch by the same rules, but the answer can have changed since. A handler may have
    /// become too slow for groups, and an event that was stored undecoded has got its type only on the way here.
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

    async fn handle_alone(&self, event: &Envelope) -> Outcome {
        match self.chains.of(event) {
            Some(chain) => Attempt { event, chain, state: &self.state, database: &self.database }.run().await,
            None => Box::pin(self.conclude_without_handler(event)).await,
        }
    }

    /// Fails or ignores an event that has no handler in this version. That depends on whether another version has one.
    async fn conclude_without_handler(&self, event: &Envelope) -> Outcome {
        let mut conn = self.database.transactions.pool.acquire().await.map_err(unavailable)?;
        let types_of_all_versions = self.type_record.recorded(&mut conn).await.map_err(unavailable)?;

        outcome_without_handler(event, &self.type_record, &types_of_all_versions)
    }

    /// Handles events in one transaction. `chains` has one entry per event.
    async fn handle_group(&self, events: &[Envelope], chains: &[&Arc<Chain<S>>]) -> GroupOutcome {
        let started = Instant::now();
        let group = Group::new(events, chains);

        let transaction = GroupTransaction {
            group: &group,
            policy: &self.group_policy,
            state: &self.state,
            database: &self.database,
        };
        transaction.run(started).await
    }
}

#[async_trait]
impl<S: Send + Sync + 'static> Publisher for Dispatcher<S> {
    fn describe(&self) -> String {
        "Event handlers".to_owned()
    }

    fn address(&self) -> Option<String> {
        Some("event handlers".to_owned())
    }

    /// Limits the concurrent calls. The relay passes one event or group per call, so a slow handler delays no other
    /// aggregate. One event type may take three quarters of the connections, or all if it is the only type.
    fn capabilities(&self) -> Capabilities {
        let total = self.concurrency;
        let per_type = if self.type_record.handled().len() == 1 { total } else { (total * 3 / 4).max(1) };
        Capabilities::CAUTIOUS.with_calls(CallMode::Handlers(RequestLimits::new(total).with_per_topic(per_type)))
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        match self.chains.of(event) {
            Some(chain) => Cow::Borrowed(&chain.topic),
            // The same event type of another aggregate type may have a handler.
            None => Cow::Owned(format!("{}/{}", event.aggregate_type, event.event_type)),
        }
    }

    /// Runs one transaction, and defers the events that it leaves without an outcome.
    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        if events.is_empty() {
            return PublishReport::unfilled(0);
        }
        let outcomes = self.handle(events).await;

        let mut report = PublishReport::unfilled(events.len());
        for (index, outcome) in outcomes.into_iter().enumerate() {
            let outcome = outcome.unwrap_or_else(|| Err(PublishError::deferred()));
            if !outcome.as_ref().is_err_and(PublishError::is_deferred) {
                self.group_policy.clear_suspect(&events[index]);
            }
            report.set(index, outcome);
        }
        report
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.chains.of(event).is_some_and(|chain| chain.shares_transactions())
    }

    async fn check(&self) -> Result<(), PublishError> {
        let (tx, _host) = self.database.transactions.pool.begin().await.map_err(unavailable)?;
        tx.rollback().await.map_err(unavailable)
    }
}

impl<S> fmt::Debug for Dispatcher<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dispatcher").field("concurrency", &self.concurrency).finish_non_exhaustive()
    }
}
