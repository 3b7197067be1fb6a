//! Groups messages into batches and sends those with bounded concurrency, each until a deadline.
//!
//! The SQS and SNS publishers each own a [`Sender`], and give it their service's batch request as a [`Transmit`]. A
//! batch has up to ten messages for one target, which is a queue URL or a topic ARN. Each batch needs one of
//! `max_in_flight` request slots. It waits up to `request_timeout` for a slot, and then as long again for the response.
//!
//! The relay's calls normally have one batch each, and stay within `max_in_flight`. Slots run out only if calls need
//! several requests, as with large events, several topics or a fan-out, or if routes or outboxes share the publisher.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_runtime_api::client::result::SdkError;
use aws_smithy_types::error::metadata::ProvideErrorMetadata;
use aws_smithy_types::error::operation::BuildError;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use outbox_core::{ErrorKind, Outcome, PublishError, PublishReport};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use crate::batch::split_into_batches;
use crate::encode::Message;
use crate::error::{Classification, Fault, Service, Stage, fault_of};
use crate::limits::Limits;

/// The start of the error text for a request that failed as a whole.
const NOT_CONFIRMED: &str = "the event is not confirmed";

/// Sends the events of concurrent `publish` calls. Does not preserve order within a call.
#[derive(Debug)]
pub struct Sender {
    service: Service,
    limits: Limits,
    /// Limits concurrency: each request in flight holds one permit.
    slots: Semaphore,
    closed: AtomicBool,
}

impl Sender {
    /// Creates a sender with validated limits.
    #[must_use]
    pub fn new(service: Service, limits: Limits) -> Self {
        Self { service, limits, slots: Semaphore::new(limits.max_in_flight), closed: AtomicBool::new(false) }
    }

    /// Returns one outcome for each event, within twice `request_timeout`. Cancelling it abandons its requests.
    pub async fn publish<T: Transmit>(&self, transmitter: &T, events: Vec<Encoded>) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let start_by = Instant::now() + self.limits.request_timeout;

        // Start all batches together. The semaphore limits concurrency and grants permits in this order.
        let mut sending = FuturesUnordered::new();
        for batch in form_batches(events, self.limits.max_message_bytes, &mut report) {
            sending.push(async move {
                let outcomes = self.send(transmitter, &batch, start_by).await;
                (batch.indices, outcomes)
            });
        }

        while let Some((indices, outcomes)) = sending.next().await {
            for (index, outcome) in indices.into_iter().zip(outcomes) {
                report.set(index, outcome);
            }
        }
        report
    }

    /// Checks that the sender still accepts events.
    ///
    /// # Errors
    /// Returns `Unavailable` after [`close`](Self::close).
    pub fn check_open(&self) -> Result<(), PublishError> {
        if self.closed.load(Ordering::Acquire) { Err(closed()) } else { Ok(()) }
    }

    /// Refuses further batches and waits for the requests in flight.
    pub async fn close(&self) {
        self.closed.store(true, Ordering::Release);

        // Acquiring every permit waits for the requests in flight. Queued batches get their permits first, see that the
        // publisher is closed and release them.
        let permits = u32::try_from(self.limits.max_in_flight).unwrap_or(u32::MAX);
        let all_finished = self.slots.acquire_many(permits);

        // Every request has its own timeout, so this wait times out only if the runtime is overloaded.
        if timeout(self.limits.request_timeout.saturating_mul(2), all_finished).await.is_err() {
            tracing::warn!("closing the {} publisher with requests still in flight", self.service.name);
        }
    }

    /// Waits until `start_by` for a free request slot, then sends one batch.
    ///
    /// One bad event can make the service reject the whole batch, without saying which event it was. Each message is
    /// then resent individually. This creates no duplicates, because nothing from the rejected batch was stored.
    async fn send<T: Transmit>(&self, transmitter: &T, batch: &Batch, start_by: Instant) -> Vec<Outcome> {
        let count = batch.messages.len();
        let slot = match self.acquire_slot(start_by).await {
            Ok(slot) => slot,
            Err(error) => return vec![Err(error); count],
        };

        let deadline = Instant::now() + self.limits.request_timeout;
        let outcomes = match self.request(transmitter, &batch.target, &batch.messages, deadline).await {
            Reply::PerEntry(outcomes) => outcomes,
            // One of the events is at fault, and the others may be valid.
            Reply::BatchFailed(classification, _) if classification.blames_event && count > 1 => {
                self.send_individually(transmitter, batch, deadline).await
            }
            Reply::BatchFailed(_, error) => vec![Err(error); count],
        };
        drop(slot);

        outcomes.into_iter().map(|outcome| outcome.map_err(mark_ambiguous_if_unrecognized)).collect()
    }

    /// Waits until `start_by` for a free request slot. Fails if the sender is closed by the time one is free.
    async fn acquire_slot(&self, start_by: Instant) -> Result<SemaphorePermit<'_>, PublishError> {
        let Ok(acquired) = timeout_at(start_by, self.slots.acquire()).await else {
            let waited = self.limits.request_timeout;
            let detail = format!("max_in_flight was reached for {waited:?}; nothing was sent");
            return Err(PublishError::new(ErrorKind::Throttled, detail));
        };

        let slot = acquired.map_err(|_| closed())?;
        self.check_open()?;
        Ok(slot)
    }

    /// Sends each message of a rejected batch in a request of its own. They share the batch's slot and deadline.
    async fn send_individually<T: Transmit>(&self, transmitter: &T, batch: &Batch, deadline: Instant) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(batch.messages.len());
        for message in &batch.messages {
            if Instant::now() >= deadline {
                let detail = "the batch was rejected, and no time was left to resend the event alone";
                outcomes.push(Err(PublishError::new(ErrorKind::Throttled, detail)));
                continue;
            }

            match self.request(transmitter, &batch.target, std::slice::from_ref(message), deadline).await {
                Reply::PerEntry(own_outcome) => outcomes.extend(own_outcome),
                Reply::BatchFailed(_, error) => outcomes.push(Err(error)),
            }
        }
        outcomes
    }

    async fn request<T: Transmit>(
        &self,
        transmitter: &T,
        target: &str,
        messages: &[Message],
        deadline: Instant,
    ) -> Reply {
        match timeout_at(deadline, transmitter.request(target, messages)).await {
            Ok(reply) => reply,
            Err(_) => Reply::timed_out(&self.service, self.limits.request_timeout),
        }
    }
}

/// An event's target and message, or the reason that it cannot be sent.
pub type Encoded = Result<(Target, Message), PublishError>;

/// A queue URL or a topic ARN.
type Target = String;

/// A service's batch operation.
#[async_trait]
pub trait Transmit: Send + Sync {
    /// Sends one request, without retries, to the queue URL or topic ARN `target`. The caller applies the timeout.
    async fn request(&self, target: &str, messages: &[Message]) -> Reply;
}

/// The result of one batch request.
#[derive(Debug)]
pub enum Reply {
    /// One outcome for each message.
    PerEntry(Vec<Outcome>),
    /// The request failed as a whole, so none of its events is confirmed.
    BatchFailed(Classification, PublishError),
}

impl Reply {
    /// Classifies a request that failed as a whole.
    pub fn failed<E>(service: &Service, error: SdkError<E, HttpResponse>) -> Self
    where
        E: Error + ProvideErrorMetadata + Send + Sync + 'static,
    {
        let classification = service.classify(fault_of(&error), Stage::Sending);
        Self::BatchFailed(classification, service.request_error(error, classification.kind, NOT_CONFIRMED))
    }

    /// Classifies a request that could not be built.
    #[must_use]
    pub fn unbuildable(service: &Service, error: BuildError) -> Self {
        let classification = service.classify(Fault::Unbuildable, Stage::Sending);
        let detail = format!("{NOT_CONFIRMED}: cannot build the request");
        Self::BatchFailed(classification, PublishError::new(classification.kind, detail).with_source(error))
    }

    fn timed_out(service: &Service, waited: Duration) -> Self {
        let classification = service.classify(Fault::NoResponse, Stage::Sending);
        let detail = format!("{} did not respond within request_timeout ({waited:?})", service.name);
        Self::BatchFailed(classification, PublishError::new(classification.kind, detail))
    }
}

/// The messages of one request, and their positions in the call.
struct Batch {
    target: Target,
    indices: Vec<usize>,
    messages: Vec<Message>,
}

/// Splits each target's messages into batches, in order. Writes the errors of events that could not be encoded to
/// `report`.
fn form_batches(events: Vec<Encoded>, max_bytes: usize, report: &mut PublishReport) -> Vec<Batch> {
    let mut targets: BTreeMap<Target, Vec<(usize, Message)>> = BTreeMap::new();
    for (index, event) in events.into_iter().enumerate() {
        match event {
            Ok((target, message)) => targets.entry(target).or_default().push((index, message)),
            Err(error) => report.set(index, Err(error)),
        }
    }

    let mut batches = Vec::new();
    for (target, entries) in targets {
        let sizes: Vec<usize> = entries.iter().map(|(_, message)| message.bytes).collect();
        let batch_lengths = split_into_batches(&sizes, max_bytes).into_iter().map(|range| range.len());

        let mut remaining = entries.into_iter();
        for length in batch_lengths {
            let (indices, messages) = remaining.by_ref().take(length).unzip();
            batches.push(Batch { target: target.clone(), indices, messages });
        }
    }
    batches
}

/// Marks an error with an unrecognized code, which has the kind `Failed`, as ambiguous. The service might return that
/// code for every event, so the relay must judge by the outcomes of other events whether this one is at fault.
fn mark_ambiguous_if_unrecognized(error: PublishError) -> PublishError {
    if error.kind() == ErrorKind::Failed { error.ambiguous() } else { error }
}

fn closed() -> PublishError {
    PublishError::new(ErrorKind::Unavailable, "the publisher is closed")
}
