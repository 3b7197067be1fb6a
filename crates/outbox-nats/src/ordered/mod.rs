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
use crate::connection::{Expected, Reply, Session};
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
}

impl OrderedCall<'_> {
    pub(crate) async fn run(self) -> PublishReport {
        let Self { config, encoder, transmitter, state, session, events, .. } = self;
        let mut report = PublishReport::unfilled(events.len());
        let started = Instant::now();

        let Plan { standalone, batches, trials } =
            Planner::new(config, encoder, state, session).plan(events, &mut report);

        // Once sent, these events must not be batched again. Record that first, because the call may be cancelled
        // before it has any result.
        state.suspend_batching(events);
        state.mark_sent_in_batch(batches.values().flatten().map(|item| &events[item.index]));

        let batch_sends = batches.into_values().chain(trials).map(|items| self.publish_batch(items, started));
        let (mut results, batch_results) = join(self.publish_standalone(standalone), join_all(batch_sends)).await;
        results.extend(batch_results.into_iter().flatten());

        state.record_results(session, events, &results, started);
        transmitter.diagnose_and_report(session, results, &mut report).await;
        report
    }

    /// Publishes the events at these indexes as standalone messages.
    async fn publish_standalone(self, indexes: Vec<usize>) -> Vec<(usize, SendResult)> {
        let encode = |index: usize| self.encoder.encode(&self.events[index]);
        self.transmitter.publish_each(self.session, indexes, &encode, self.send_by).await
    }

    /// Publishes one batch, and returns the result for the index of each event.
    async fn publish_batch(self, mut items: Vec<Item>, started: Instant) -> Vec<(usize, SendResult)> {
        let reported = match self.exchange_with_server(&mut items).await {
            Ok(reported) => reported,
            Err(fault) => return self.fail_events(items, fault),
        };

        let result = self.verify_leader(reported, &items[0].message.subject, started).await;
        self.update_support_cache(&items, &result);
        self.confirm_resend_or_defer(items, &result).await
    }

    /// Returns the result that the server has `reported`, less whatever a change of leader could have made untrue.
    async fn verify_leader(self, reported: BatchResult, subject: &str, started: Instant) -> BatchResult {
        // A new leader may have skipped IDs that it remembers without having stored them.
        if !self.session.has_same_leaders_since(started.into_std()) {
            return BatchResult::unacknowledged(BatchSupport::Unknown);
        }

        // The session hears only of elections in the user's own NATS account. A stream that may be in another account
        // could change its leader unnoticed, so it must get no further batches.
        if let BatchSupport::SupportedBy(stream) = &reported.support
            && !self.state.safety.confirm_own_account(self.session, subject, stream).await
        {
            return BatchResult { support: BatchSupport::Unsupported, ..reported };
        }
        reported
    }

    /// Sends the messages with the batch protocol, and waits for the reply that ends the batch. Sending moves the
    /// headers out of `items`.
    ///
    /// # Errors
    /// Fails if the batch cannot be sent or gets no reply. If the server refuses or interrupts it, standalone messages
    /// may still succeed, so that is no error but a result without stored messages.
    async fn exchange_with_server(self, items: &mut [Item]) -> Result<BatchResult, Fault<'static>> {
        let Self { config, transmitter, session, send_by, .. } = self;
        let length = items.len();
        let _permits = transmitter.reserve_batch(length, send_by).await?;
        let mut waiter = session.register(&items[0].message.subject, Expected::Batch(Progress::new(length)));

        // If the server denies the subscription to batch replies, the session ends the batches that are registered at
        // that moment. Check after registering, because the denial may have arrived since this batch was planned.
        if !session.receives_batch_replies() {
            return Ok(BatchResult::unacknowledged(BatchSupport::Unsupported));
        }

        let exchange = async {
            for (item, position) in items.iter_mut().zip(1..) {
                match session.send_in_batch(&mut item.message, &waiter, position, length).await {
                    Ok(()) => {}
                    Err(fault) if position == 1 => return Err(fault),
                    // The earlier messages were sent, and may have been stored.
                    Err(_) => return Err(Fault::Lost),
                }
            }

            match waiter.reply().await {
                Some(Reply::Batch(batch_result)) => Ok(batch_result),
                // A leader change or a permission error has ended the batch.
                Some(_) => Ok(BatchResult::unacknowledged(BatchSupport::Unknown)),
                None => Err(Fault::Lost),
            }
        };
        timeout_at(Instant::now() + config.confirm_timeout, exchange).await.unwrap_or(Err(Fault::TimedOut))
    }

    /// Updates the cache that says, for each subject, which stream captures it and whether that stream accepts batches.
    fn update_support_cache(self, items: &[Item], result: &BatchResult) {
        let cache = &self.state.batch_streams;

        // A batch of one message shows what its subject's stream supports. A batch that found no support casts doubt
        // on all of its subjects.
        if items.len() == 1 || !matches!(result.support, BatchSupport::SupportedBy(_)) {
            for item in items {
                cache.record(&item.message.subject, &result.support);
            }
            return;
        }

        // A longer batch is planned only for subjects that are cached already, so its success adds nothing. But if the
        // stream stopped midway, the first subject that it did not store may have moved to another stream.
        if let Some(first_unstored) = items.get(result.stored)
            && result.stored > 0
        {
            cache.forget(&first_unstored.message.subject);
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
                _ => self.transmitter.failed_result(fault, &message, self.session),
            };
            results.push((index, result));
        }
        results
    }
}
