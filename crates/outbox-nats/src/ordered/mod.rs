//! Publishes ordered batches, which have several events of an aggregate.
//!
//! If two messages are sent on their own, the second can be stored although the first was rejected. An aggregate's
//! events can therefore travel together only in a [batch](crate::batch), of which the stream always stores a prefix. A
//! message outside a batch is called standalone. A call has three steps:
//!
//! 1. The `Planner` puts each event into the batch for its stream, sends it standalone, or defers it to a later call.
//!    If it is not known whether a subject's stream accepts batches, a test batch of one message finds out.
//! 2. All batches and standalone messages are sent concurrently.
//! 3. If a batch has not stored an aggregate's first event, that event is resent standalone to obtain its exact error.
//!    The other events that a batch has not stored are deferred.
//!
//! A batch has one danger. It skips a message whose ID the stream's leader has seen before, and counts it as stored.
//! A newly elected leader can remember the ID of a message that was never stored, so a batch could lose that event.
//! Two rules prevent this:
//! - If a leader changes during a call, its batches count as having stored nothing.
//! - An event that has been sent without an acknowledgement is not batched when a later call retries it.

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
use crate::batch::{BatchSummary, BatchSupport, Progress};
use crate::config::NatsConfig;
use crate::connection::{Expected, NoReply, Reply, Session, Waiter};
use crate::encode::Encoder;
use crate::error::Fault;
use crate::transmit::{SendResult, Transmitter};

/// One publish call with an ordered batch.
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
    /// When the call began. A batch's summary counts only if no stream has changed its leader since then.
    pub(crate) started: Instant,
}

impl OrderedCall<'_> {
    pub(crate) async fn run(self) -> PublishReport {
        let Self { config, encoder, transmitter, state, session, events, started, .. } = self;
        let mut report = PublishReport::unfilled(events.len());

        let plan = Planner::new(config, encoder, state, session).plan(events, &mut report);

        // Do this before sending, because the call may be cancelled before it has any result.
        self.restrict_later_calls(&plan);
        let results = self.send_all(plan).await;

        state.record_results(session, events, &results, started);
        transmitter.diagnose_and_report(session, results, &mut report).await;
        report
    }

    /// Keeps later calls from batching the events that this call is about to send. Once the results are known,
    /// `record_results` lifts the restrictions for what has been stored.
    fn restrict_later_calls(self, plan: &Plan) {
        // In later calls, the aggregates of these events are not batched.
        self.state.suspend_batching(self.events);

        // That suspension ends once a later call stores an aggregate's first event, but a batch also sends the events
        // after it. So exclude each of them individually. A test batch has only a first event, and needs none.
        let batched_events = plan.batches.values().flatten().map(|item| &self.events[item.index]);
        self.state.exclude_from_later_batches(batched_events);
    }

    /// Sends everything in the plan concurrently, and returns the result for the index of each event.
    async fn send_all(self, plan: Plan) -> Vec<(usize, SendResult)> {
        let all_batches = plan.batches.into_values().chain(plan.test_batches);
        let standalone_sends = self.publish_standalone(plan.standalone);
        let batch_sends = join_all(all_batches.map(|items| self.publish_batch(items)));
        let (standalone_results, batch_results) = join(standalone_sends, batch_sends).await;

        standalone_results.into_iter().chain(batch_results.into_iter().flatten()).collect()
    }

    /// Publishes the events at these indexes as standalone messages.
    async fn publish_standalone(self, indexes: Vec<usize>) -> Vec<(usize, SendResult)> {
        let encode = |index: usize| self.encoder.encode(&self.events[index]);
        self.transmitter.publish_each(self.session, indexes, &encode, self.send_by).await
    }

    /// Publishes one batch, which must not be empty, and returns the result for the index of each event.
    async fn publish_batch(self, mut items: Vec<Item>) -> Vec<(usize, SendResult)> {
        let summary = match self.send_batch(&mut items).await {
            Ok(summary) => summary,
            Err(fault) => return self.fail_events(items, fault),
        };
        let summary = self.allow_for_leader_changes(summary, first_subject(&items)).await;

        self.update_batch_streams(&items, &summary);
        self.confirm_resend_or_defer(items, &summary).await
    }

    /// Corrects the summary of a batch if a stream's leader has changed, or if that of the batch's stream, which
    /// captures `subject`, could change unnoticed.
    async fn allow_for_leader_changes(self, summary: BatchSummary, subject: &str) -> BatchSummary {
        // A new leader may have skipped IDs that it remembers without having stored them, so count none as stored.
        if !self.session.has_same_leaders_since(self.started.into_std()) {
            return BatchSummary::unacknowledged(BatchSupport::Unknown);
        }
        let BatchSupport::SupportedBy(stream) = &summary.support else { return summary };

        // The session hears only of the elections in the user's own NATS account.
        let is_in_own_account = self.state.safety.confirm_own_account(self.session, subject, stream).await;
        if is_in_own_account {
            return summary;
        }

        // Mark the stream as unsupported, so that it gets no further batches. What this batch has stored still counts.
        // It is normally just a test batch, because a subject gets longer batches only after it has passed this check.
        BatchSummary { support: BatchSupport::Unsupported, ..summary }
    }

    /// Sends a batch once the publisher's limit on unacknowledged messages allows it, and waits for the server to end
    /// it. A batch that the server refuses or interrupts has a summary too, with no stored messages, because its events
    /// may still succeed as standalone messages.
    ///
    /// Sending moves the headers out of `items`. They are not needed afterwards, because a resend encodes its event
    /// again.
    ///
    /// # Errors
    /// Fails if the batch cannot be sent or gets no reply.
    async fn send_batch(self, items: &mut [Item]) -> Result<BatchSummary, Fault<'static>> {
        let Self { config, transmitter, session, send_by, .. } = self;
        let _permits = transmitter.reserve_batch(items.len(), send_by).await?;
        let mut waiter = session.register(first_subject(items), Expected::Batch(Progress::new(items.len())));

        // Replies to batches arrive on a subscription of their own, which the server may deny at any time. The session
        // then ends only the batches that are already registered, so this check must follow the registration.
        if !session.receives_batch_replies() {
            return Ok(BatchSummary::unacknowledged(BatchSupport::Unsupported));
        }

        let deadline = Instant::now() + config.confirm_timeout;
        timeout_at(deadline, self.send_messages(items, &waiter)).await.unwrap_or(Err(Fault::TimedOut))?;
        await_summary(&mut waiter, deadline).await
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

    /// Updates `batch_streams`, which remembers for each subject whether its stream accepts batches.
    fn update_batch_streams(self, items: &[Item], summary: &BatchSummary) {
        let batch_streams = &self.state.batch_streams;
        let subjects = items.iter().map(|item| &item.message.subject);

        match summary.support {
            // The batch has shown nothing reliable about its stream, so each of its subjects needs a new test batch.
            BatchSupport::Unknown => subjects.for_each(|subject| batch_streams.forget(subject)),
            BatchSupport::Unsupported => subjects.for_each(|subject| batch_streams.record(subject, &summary.support)),
            BatchSupport::SupportedBy(_) => {
                // A batch of one message, such as a test batch, shows which stream captures its subject. The subjects
                // of a longer batch are known already.
                if let [only] = items {
                    batch_streams.record(&only.message.subject, &summary.support);
                }

                // If the batch stopped midway, the subject at which it stopped may have moved to another stream. A
                // batch that stored nothing does not show which subject was at fault.
                if 0 < summary.stored && summary.stored < items.len() {
                    batch_streams.forget(&items[summary.stored].message.subject);
                }
            }
        }
    }

    /// Confirms the events that the batch has stored. Any other event is resent as a standalone message if it is the
    /// first of its aggregate in this call, and is otherwise deferred.
    async fn confirm_resend_or_defer(self, items: Vec<Item>, summary: &BatchSummary) -> Vec<(usize, SendResult)> {
        let receipt = if summary.duplicate { Receipt::duplicate() } else { Receipt::confirmed() };
        let mut results = Vec::with_capacity(items.len());
        let mut resend = Vec::new();

        for (offset, Item { index, message, is_first_of_aggregate }) in items.into_iter().enumerate() {
            if offset < summary.stored {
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

    /// Fails every event of a batch that got no reply, and forgets whether their subjects accept batches.
    fn fail_events(self, items: Vec<Item>, fault: Fault<'_>) -> Vec<(usize, SendResult)> {
        for item in &items {
            self.state.batch_streams.forget(&item.message.subject);
        }

        let mut results = Vec::with_capacity(items.len());
        for Item { index, message, .. } in items {
            let result = match fault {
                // Not final yet: `diagnose_and_report` looks up the stream, to give a more exact error.
                Fault::TimedOut => SendResult::TimedOut(message),
                _ => self.transmitter.fail(fault, &message, self.session),
            };
            results.push((index, result));
        }
        results
    }
}

/// Returns the subject of a batch's first message. The others may differ, but are planned for the same stream.
fn first_subject(items: &[Item]) -> &str {
    &items[0].message.subject
}

/// Waits for the reply that ends a batch.
async fn await_summary(waiter: &mut Waiter, deadline: Instant) -> Result<BatchSummary, Fault<'static>> {
    match waiter.reply_by(deadline).await {
        Ok(Reply::Batch(summary)) => Ok(summary),
        // A leader change or a permission error has ended the batch, or may have.
        Ok(_) | Err(NoReply::DenialMayBeDropped) => Ok(BatchSummary::unacknowledged(BatchSupport::Unknown)),
        Err(NoReply::Disconnected) => Err(Fault::Lost),
        Err(NoReply::TimedOut) => Err(Fault::TimedOut),
    }
}
