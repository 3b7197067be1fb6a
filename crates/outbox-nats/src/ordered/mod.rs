//! Implements `publish_in_order`, which sends several events of an aggregate at once.
//!
//! If two messages are sent on their own, the second can be stored although the first was rejected. An aggregate's
//! events can therefore travel together only in a [batch](crate::batch), of which the stream always stores a prefix. A
//! message outside a batch is called *standalone*. A call has three steps:
//!
//! 1. The `Planner` puts each event into the batch for its stream, sends it standalone, or *defers* it to a later call.
//!    If it is not known whether a subject's stream accepts batches, a *trial* finds out: a batch of one message.
//! 2. All batches, trials and standalone messages are sent concurrently.
//! 3. If a batch has not stored an aggregate's first event, that event is resent standalone to obtain its exact error.
//!    The other events that a batch has not stored are deferred.
//!
//! A batch has one danger: it skips a message whose ID the stream's leader has seen before, and counts it as stored. A
//! newly elected leader can remember the ID of a message that was never stored, and that event would be lost. A
//! batch's result therefore counts only if the leader has not changed, and a resent event is never batched.

mod aggregates;
mod plan;
pub(crate) mod safety;
mod state;
mod streams;
mod unacknowledged;

use futures_util::future::{join, join_all};
use outbox_core::{Envelope, PublishError, PublishReport, Receipt};
use tokio::time::{Instant, timeout_at};

use self::plan::{Item, Plan, Planner};
pub(crate) use self::state::BatchState;
use crate::batch::{BatchResult, BatchSupport, Progress};
use crate::config::NatsConfig;
use crate::connection::{Expected, Reply, Session, Waiter};
use crate::encode::Encoder;
use crate::error::Fault;
use crate::transmit::{SendResult, Transmitter};

/// One call of `publish_in_order`.
#[derive(Clone, Copy)]
pub(crate) struct OrderedCall<'a> {
    pub(crate) config: &'a NatsConfig,
    pub(crate) encoder: &'a Encoder,
    pub(crate) transmitter: &'a Transmitter,
    pub(crate) state: &'a BatchState,
    pub(crate) session: &'a Session,
    pub(crate) events: &'a [Envelope],
    /// The deadline for starting to send a message.
    pub(crate) send_by: Instant,
    /// When the call began. A batch's result counts only if no stream has changed its leader since then.
    pub(crate) started: Instant,
}

impl OrderedCall<'_> {
    pub(crate) async fn run(self) -> PublishReport {
        let Self { config, encoder, transmitter, state, session, events, started, .. } = self;
        let mut report = PublishReport::unfilled(events.len());

        let plan = Planner::new(config, encoder, state, session).plan(events, &mut report);

        // Do this before sending, because the call may be cancelled before it has any result.
        self.keep_retries_out_of_batches(&plan);
        let results = self.send_all(plan).await;

        state.record_results(session, events, &results, started);
        transmitter.diagnose_and_report(session, results, &mut report).await;
        report
    }

    /// Keeps *later* calls from batching an event that this call sends without getting an acknowledgement. The plan of
    /// this call is not affected.
    ///
    /// There are two restrictions, and `record_results` lifts both for what has been stored:
    /// 1. No aggregate of this call may start a batch.
    /// 2. No event in a batch of this call may join another batch. The first restriction is not enough for these: it
    ///    ends once the aggregate's first event is stored, but the batch may have sent the later events too.
    fn keep_retries_out_of_batches(self, plan: &Plan) {
        self.state.suspend_batching(self.events);

        // Trials need no exclusion, because a trial sends only the first event of an aggregate.
        let batched_events = plan.batches.values().flatten().map(|item| &self.events[item.index]);
        self.state.exclude_from_later_batches(batched_events);
    }

    /// Sends everything in the plan concurrently, and returns the result for the index of each event.
    async fn send_all(self, plan: Plan) -> Vec<(usize, SendResult)> {
        let batches_and_trials = plan.batches.into_values().chain(plan.trials);
        let standalone_sends = self.publish_standalone(plan.standalone);
        let batch_sends = join_all(batches_and_trials.map(|items| self.publish_batch(items)));
        let (standalone_results, batch_results) = join(standalone_sends, batch_sends).await;

        standalone_results.into_iter().chain(batch_results.into_iter().flatten()).collect()
    }

    /// Publishes the events at these indexes as standalone messages.
    async fn publish_standalone(self, indexes: Vec<usize>) -> Vec<(usize, SendResult)> {
        let encode = |index: usize| self.encoder.encode(&self.events[index]);
        self.transmitter.publish_each(self.session, indexes, &encode, self.send_by).await
    }

    /// Publishes one batch, and returns the result for the index of each event.
    async fn publish_batch(self, mut items: Vec<Item>) -> Vec<(usize, SendResult)> {
        let reported = match self.send_and_await_result(&mut items).await {
            Ok(reported) => reported,
            Err(fault) => return self.fail_events(items, fault),
        };
        let result = self.trusted_result(reported, &items[0].message.subject).await;

        self.update_support_cache(&items, &result);
        self.confirm_resend_or_defer(items, &result).await
    }

    /// Returns as much of the server's result for a batch on `subject` as can be relied on, given leader changes.
    async fn trusted_result(self, reported: BatchResult, subject: &str) -> BatchResult {
        // A new leader may have skipped IDs that it remembers without having stored them, so count none as stored.
        if !self.session.has_same_leaders_since(self.started.into_std()) {
            return BatchResult::unacknowledged(BatchSupport::Unknown);
        }

        // A stream in another account could change its leader unnoticed, so it must get no further batches.
        if self.may_be_in_other_account(&reported.support, subject).await {
            return BatchResult { support: BatchSupport::Unsupported, ..reported };
        }
        reported
    }

    /// Whether a stream has accepted a batch on `subject`, but is not known to be in the user's own NATS account. The
    /// session hears only of the elections in that account.
    async fn may_be_in_other_account(self, support: &BatchSupport, subject: &str) -> bool {
        let BatchSupport::SupportedBy(stream) = support else { return false };
        !self.state.safety.confirm_own_account(self.session, subject, stream).await
    }

    /// Sends a batch once the publisher's limit on unacknowledged messages allows it, and waits for its result.
    ///
    /// If the server refuses or interrupts the batch, the result has no stored messages. That is not an error, because
    /// the events may still succeed as standalone messages.
    ///
    /// Sending moves the headers out of `items`. They are not needed afterwards, because a resend encodes its event
    /// again.
    ///
    /// # Errors
    /// Fails if the batch cannot be sent or gets no reply.
    async fn send_and_await_result(self, items: &mut [Item]) -> Result<BatchResult, Fault<'static>> {
        let Self { config, transmitter, session, send_by, .. } = self;
        let _permits = transmitter.reserve_batch(items.len(), send_by).await?;
        let mut waiter = session.register(&items[0].message.subject, Expected::Batch(Progress::new(items.len())));

        // If the server denies the subscription to batch replies, the session ends the batches that are registered at
        // that moment. Check after registering, because the denial may have arrived since this batch was planned.
        if !session.receives_batch_replies() {
            return Ok(BatchResult::unacknowledged(BatchSupport::Unsupported));
        }

        let exchange = async {
            self.send_messages(items, &waiter).await?;
            await_result(&mut waiter).await
        };
        timeout_at(Instant::now() + config.confirm_timeout, exchange).await.unwrap_or(Err(Fault::TimedOut))
    }

    /// Sends the messages of a batch in order, and stops at the first that cannot be sent.
    async fn send_messages(self, items: &mut [Item], waiter: &Waiter) -> Result<(), Fault<'static>> {
        let length = items.len();
        for (already_sent, item) in items.iter_mut().enumerate() {
            let position = already_sent + 1;
            match self.session.send_in_batch(&mut item.message, waiter, position, length).await {
                Ok(()) => {}
                Err(fault) if already_sent == 0 => return Err(fault),
                // The earlier messages may have been stored.
                Err(_) => return Err(Fault::Lost),
            }
        }
        Ok(())
    }

    /// Updates the cache that says, for each subject, which stream captures it and whether that stream accepts batches.
    fn update_support_cache(self, items: &[Item], result: &BatchResult) {
        let cache = &self.state.batch_streams;
        let subjects = items.iter().map(|item| &item.message.subject);
        let has_stopped_midway = 0 < result.stored && result.stored < items.len();

        match result.support {
            // The batch has shown nothing reliable about its stream, so each of its subjects needs a new trial.
            BatchSupport::Unknown => subjects.for_each(|subject| cache.forget(subject)),
            BatchSupport::Unsupported => subjects.for_each(|subject| cache.record(subject, &result.support)),
            // A batch of one message, such as a trial, shows which stream captures its subject.
            BatchSupport::SupportedBy(_) if items.len() == 1 => {
                cache.record(&items[0].message.subject, &result.support);
            }
            // The subject of the first message that was not stored may have moved to another stream.
            BatchSupport::SupportedBy(_) if has_stopped_midway => cache.forget(&items[result.stored].message.subject),
            // A longer batch is planned only for subjects that are cached already, so its success adds nothing. If it
            // has stored no message, the result does not show which subject was at fault.
            BatchSupport::SupportedBy(_) => {}
        }
    }

    /// Confirms the events that the batch has stored. Any other event is resent as a standalone message if it is the
    /// first of its aggregate in this call, and is otherwise deferred.
    async fn confirm_resend_or_defer(self, items: Vec<Item>, result: &BatchResult) -> Vec<(usize, SendResult)> {
        let receipt = if result.duplicate { Receipt::duplicate() } else { Receipt::confirmed() };
        let mut results = Vec::with_capacity(items.len());
        let mut resend = Vec::new();

        for (offset, Item { index, message, is_first_of_aggregate }) in items.into_iter().enumerate() {
            if offset < result.stored {
                results.push((index, SendResult::Completed(Ok(receipt.clone()))));
            } else if !is_first_of_aggregate {
                results.push((index, SendResult::Completed(Err(PublishError::deferred()))));
            } else if Instant::now() > self.send_by {
                // No time is left in this call to resend the event as a standalone message, so report a timeout.
                results.push((index, SendResult::TimedOut(message)));
            } else {
                resend.push(index);
            }
        }

        results.extend(self.publish_standalone(resend).await);
        results
    }

    /// Fails every event of a batch that got no result, and forgets whether their subjects accept batches.
    fn fail_events(self, items: Vec<Item>, fault: Fault<'_>) -> Vec<(usize, SendResult)> {
        for item in &items {
            self.state.batch_streams.forget(&item.message.subject);
        }

        let mut results = Vec::with_capacity(items.len());
        for Item { index, message, .. } in items {
            let result = match fault {
                Fault::TimedOut => SendResult::TimedOut(message),
                _ => self.transmitter.fail(fault, &message, self.session),
            };
            results.push((index, result));
        }
        results
    }
}

/// Waits for the reply that ends a batch.
async fn await_result(waiter: &mut Waiter) -> Result<BatchResult, Fault<'static>> {
    match waiter.reply().await {
        Some(Reply::Batch(result)) => Ok(result),
        // A leader change or a permission error has ended the batch.
        Some(_) => Ok(BatchResult::unacknowledged(BatchSupport::Unknown)),
        None => Err(Fault::Lost),
    }
}
