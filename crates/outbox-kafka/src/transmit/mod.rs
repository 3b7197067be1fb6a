//! Sends the records of one publish call and waits for their acknowledgements.
//!
//! An aggregate's first unacknowledged item is its head. In an unordered call, every item is a head.
//!
//! The session's pacer limits the unacknowledged bytes, so a call sends its items in chunks that fit into that limit.
//! Each is sent in these steps:
//!
//! 1. Queue the ordered batches, which each hold a head and the items that follow it. Kafka stores a batch entirely or
//!    not at all, so only this way can an item be sent before its predecessor is acknowledged.
//! 2. Queue the remaining heads. Any other item is deferred.
//! 3. Wait for the outcomes.
//! 4. Resend each head of a rejected batch alone, because the broker does not say which record is at fault.
//!
//! Steps 1 and 2 use a `Batched` producer, which puts many records into a batch. Step 4 uses the `Single` producer,
//! which gives each record its own. A record that is too large for a normal request has a third producer.
//!
//! Order holds only within a batch, because the client sends the partition's next batch after a permanent failure. A
//! record that has timed out can arrive late. That can add a duplicate but cannot reorder first deliveries, because its
//! successor is in the same batch or waits for an acknowledgement.

mod batching;
mod chunk;
mod failure;

use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use futures_util::FutureExt as _;
use krafka::producer::{DeliveryHandle, Producer};
use outbox_core::{ErrorKind, Outcome, PublishError, Receipt};
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout_at};

use self::batching::{flush_open_batches, queue_batches};
pub(crate) use self::chunk::Item;
use self::chunk::{Chunk, ItemState, QueueResult};
use self::failure::{is_delivery_timeout, not_sent, on_record_error};
use crate::config::KafkaConfig;
use crate::connection::{ProducerKind, Session, TopicVerifier};
use crate::encode::PackedRecord;
use crate::error::{Stage, classify};
use crate::ordered::limits::Limits;
use crate::pacer::Reservation;
use crate::probe::probe_cluster;

/// Sends the records and returns their outcomes in the same order. Records that are unfinished at `deadline` fail.
pub(crate) async fn transmit(
    session: &Arc<Session>,
    topic_size_limits: &Limits,
    items: &[Item],
    deadline: Instant,
    config: &KafkaConfig,
) -> Vec<Outcome> {
    // An earlier request got no response, so check that the cluster is back before queueing more records. Only an
    // outage matters here. Topics are looked up later, just before their records are sent.
    if session.is_probe_required()
        && let Err(error) = probe_cluster(session, config).await
        && error.kind() == ErrorKind::Unavailable
    {
        return vec![Err(error); items.len()];
    }

    let batched = session.batched_producer(config);
    let call = Call { session, batched, topic_size_limits, items, deadline, config };
    let mut outcomes = call.send_in_chunks().await;

    // Record the brokers' quota delays after every call, so that small ones do not add up to apparent throttling.
    session.record_throttle_delay();

    call.scope_timeouts_to_topics(&mut outcomes).await;
    outcomes
}

/// The topics that have failed in this call, each with the error that its remaining records get.
type UnusableTopics = HashMap<String, PublishError>;

/// One call of [`transmit`].
struct Call<'a> {
    session: &'a Session,
    /// The call's `Batched` producer. Holding it steers concurrent calls to the others.
    batched: Arc<Producer>,
    /// A cache of the largest batch that each topic accepts.
    topic_size_limits: &'a Limits,
    items: &'a [Item],
    deadline: Instant,
    config: &'a KafkaConfig,
}

impl Call<'_> {
    /// Sends one chunk at a time, and returns the outcomes of all items.
    async fn send_in_chunks(&self) -> Vec<Outcome> {
        let &Self { session, items, .. } = self;
        let sizes: Vec<usize> = items.iter().map(|item| item.record.batch_bytes()).collect();

        let mut outcomes = Vec::with_capacity(items.len());
        let mut unusable = UnusableTopics::default();
        let mut first_item = 0;
        while first_item < items.len() {
            let Some(reservation) = self.reserve_chunk(&sizes, first_item).await else {
                // Time has run out, so all remaining items fail without being sent.
                outcomes.resize(items.len(), Err(not_sent(session)));
                break;
            };

            // The reservation holds the space until the chunk has its outcomes.
            let range = first_item..first_item + reservation.record_count;
            first_item = range.end;

            // The earlier outcomes decide which of the chunk's items are heads.
            let chunk = Chunk { items: &items[range.clone()], sizes: &sizes[range], earlier_outcomes: &outcomes };
            let chunk_outcomes = self.send_chunk(&chunk, &mut unusable).await;

            session.pacer.record_acknowledged(chunk.acknowledged_bytes(&chunk_outcomes));
            outcomes.extend(chunk_outcomes);
        }

        outcomes
    }

    /// Waits until the pacer has space for a chunk that begins with `first_item`. Returns `None` if it is too late to
    /// send one, because earlier chunks have used up the time or because the pacer had no space in time.
    async fn reserve_chunk(&self, sizes: &[usize], first_item: usize) -> Option<Reservation<'_>> {
        let &Self { session, deadline, config, .. } = self;

        // The latest time to start sending a chunk. It leaves a whole `confirm_timeout` before the deadline, plus a
        // `connect_timeout` for the health check that diagnoses missing acknowledgements.
        let start_by = deadline - config.confirm_timeout - config.connect_timeout;

        // The first chunk is tried even if `start_by` has already passed.
        if first_item > 0 && Instant::now() >= start_by {
            return None;
        }
        session.pacer.reserve(&sizes[first_item..], start_by, || session.measure_throttling()).await
    }

    /// Sends one chunk and returns the outcomes of its items. Adds the topics that fail to `unusable`.
    async fn send_chunk(&self, chunk: &Chunk<'_>, unusable: &mut UnusableTopics) -> Vec<Outcome> {
        let topics = usable_topics(chunk.items.iter(), unusable);
        let verifier = TopicVerifier { session: self.session, config: self.config };
        let failed_topics = verifier.verify_for_publish(topics).await;
        unusable.extend(failed_topics);

        let mut states = chunk.initial_states();
        self.queue_ordered_batches(chunk, &mut states, unusable).await;
        self.queue_remaining_heads(chunk, &mut states, unusable).await;

        let ChunkResult { mut outcomes, rejected_heads } = self.await_chunk(chunk, states).await;
        if !rejected_heads.is_empty() {
            self.resend_alone(chunk.items, rejected_heads, &mut outcomes).await;
        }
        outcomes
    }

    /// Queues and flushes one ordered batch per partition, with as many items of each aggregate as fit.
    async fn queue_ordered_batches(&self, chunk: &Chunk<'_>, states: &mut [ItemState], unusable: &UnusableTopics) {
        // A topic needs ordered batches only if it has an item that is not a head.
        let topics = usable_topics(chunk.items.iter().filter(|item| !chunk.is_head(item)), unusable);
        let topic_limits = self.topic_size_limits.get_or_fetch(&self.session.admin, topics, self.config).await;
        queue_batches(&self.batched, chunk, topic_limits, states, self.config);
    }

    /// Queues and flushes each aggregate's head, unless it is already in an ordered batch.
    async fn queue_remaining_heads(&self, chunk: &Chunk<'_>, states: &mut [ItemState], unusable: &mut UnusableTopics) {
        let mut heads = Vec::new();
        for (index, item) in chunk.items.iter().enumerate() {
            if matches!(states[index], ItemState::NotQueued) && chunk.is_head(item) {
                heads.push(index);
            }
        }

        let records = heads.iter().map(|&index| (&chunk.items[index].record, chunk.producer_kind(index)));
        let results = self.queue_and_flush(records, unusable).await;

        for (index, result) in heads.into_iter().zip(results) {
            states[index] = match result {
                Ok(handle) => ItemState::Queued(handle),
                Err(error) => ItemState::Failed(error),
            };
        }
    }

    /// Waits for the outcomes of a chunk. An item that was not queued is deferred.
    async fn await_chunk(&self, chunk: &Chunk<'_>, states: Vec<ItemState>) -> ChunkResult {
        let mut result = ChunkResult { outcomes: Vec::with_capacity(chunk.items.len()), rejected_heads: Vec::new() };

        for (index, state) in states.into_iter().enumerate() {
            let item = &chunk.items[index];
            let verdict = match state {
                ItemState::Queued(handle) => self.await_record(handle, &item.record, chunk.stage(index)).await,
                ItemState::NotQueued => Verdict::Final(Err(PublishError::deferred())),
                ItemState::Failed(error) => Verdict::Final(Err(error)),
            };

            match verdict {
                Verdict::Final(outcome) => result.outcomes.push(outcome),
                Verdict::BatchRejected(error) => self.on_batch_rejected(chunk, index, error, &mut result),
            }
        }

        result
    }

    /// Adds the outcome of the item at `index`, whose batch the broker has rejected, to `result`.
    fn on_batch_rejected(&self, chunk: &Chunk<'_>, index: usize, error: PublishError, result: &mut ChunkResult) {
        let item = &chunk.items[index];
        // The topic's size limit may have been lowered.
        self.topic_size_limits.invalidate(item.record.topic());

        if chunk.is_head(item) {
            // The batch's error stands until `resend_alone` has the head's own outcome.
            result.rejected_heads.push(index);
            result.outcomes.push(Err(error));
        } else {
            // The item must wait for its head.
            result.outcomes.push(Err(PublishError::deferred()));
        }
    }

    /// Resends each head of a rejected batch in a batch of its own, to identify the record at fault. The new outcome
    /// replaces the batch's error in `outcomes`.
    async fn resend_alone(&self, items: &[Item], heads: Vec<usize>, outcomes: &mut [Outcome]) {
        let records = heads.iter().map(|&index| (&items[index].record, ProducerKind::Single));
        // A topic that fails here stays usable for later chunks.
        let mut unusable_for_resend = UnusableTopics::default();
        let results = self.queue_and_flush(records, &mut unusable_for_resend).await;

        for (index, result) in heads.into_iter().zip(results) {
            // An error in queueing would claim that the record was never sent, so keep the batch's error instead.
            let Ok(handle) = result else { continue };

            outcomes[index] = match self.await_record(handle, &items[index].record, Stage::InOwnBatch).await {
                Verdict::Final(outcome) => outcome,
                Verdict::BatchRejected(error) => Err(error),
            };
        }
    }

    /// Hands records to the client in order, each through the given producer, and has the client send them at once.
    /// Returns one result for each. A record whose result is an error is never sent.
    async fn queue_and_flush(
        &self,
        records: impl Iterator<Item = (&PackedRecord, ProducerKind)>,
        unusable: &mut UnusableTopics,
    ) -> Vec<QueueResult> {
        let mut queued = Vec::with_capacity(records.size_hint().0);
        // An error that is specific to neither a record nor a topic. It fails all remaining records.
        let mut general_error: Option<PublishError> = None;

        for (record, kind) in records {
            let earlier_error = general_error.as_ref().or_else(|| unusable.get(record.topic()));
            if let Some(error) = earlier_error {
                queued.push(Err(error.clone()));
                continue;
            }

            let result = self.queue_record(record, kind).await;
            if let Err(error) = &result {
                match error.kind() {
                    // Only this record is invalid.
                    ErrorKind::Rejected => {}
                    // The error applies to every record of this topic, so fail the remaining ones immediately instead
                    // of waiting for the same error again.
                    ErrorKind::Misconfigured if error.topic().is_some() => {
                        unusable.insert(record.topic().to_owned(), error.clone());
                    }
                    _ => general_error = Some(error.clone()),
                }
            }
            queued.push(result);
        }

        // The other producers never wait for more records.
        flush_open_batches(&self.batched);
        queued
    }

    async fn queue_record(&self, record: &PackedRecord, kind: ProducerKind) -> QueueResult {
        let producer = match kind {
            ProducerKind::Batched => Arc::clone(&self.batched),
            ProducerKind::Single | ProducerKind::Large => self.session.producer(kind, self.config).await?,
        };

        match timeout_at(self.deadline, producer.enqueue(record.unpack())).await {
            Ok(Ok(handle)) => Ok(handle),
            Ok(Err(error)) => {
                let classification = classify(&error, Stage::Enqueueing);
                Err(on_record_error(self.session, record, error, classification))
            }
            Err(_) => {
                Err(PublishError::new(ErrorKind::Throttled, "timed out waiting for space in the producer buffer"))
            }
        }
    }

    async fn await_record(&self, mut handle: DeliveryHandle, record: &PackedRecord, stage: Stage) -> Verdict {
        // Poll once before starting a timer. The records of a batch complete together, so only the first has to wait.
        // `unconstrained` keeps Tokio's cooperative budget from making a finished handle look pending.
        let result = match unconstrained(&mut handle).now_or_never() {
            Some(result) => Ok(result),
            None => timeout_at(self.deadline, handle).await,
        };

        match result {
            Ok(Ok(_)) if self.session.has_stale_offset() => {
                let detail = "kafka returned an earlier record's offset, so it may not have written this one";
                Verdict::Final(Err(PublishError::new(ErrorKind::Unconfirmed, detail)))
            }
            Ok(Ok(_)) => Verdict::Final(Ok(Receipt::confirmed())),
            Ok(Err(error)) => {
                let classification = classify(&error, stage);
                let error = on_record_error(self.session, record, error, classification);
                if classification.is_batch_rejected {
                    Verdict::BatchRejected(error)
                } else {
                    Verdict::Final(Err(error))
                }
            }
            Err(_) => {
                self.session.require_probe();
                let error = PublishError::new(ErrorKind::Unconfirmed, "queued, but the acknowledgement timed out");
                Verdict::Final(Err(error))
            }
        }
    }

    /// If the cluster still responds, turns each delivery timeout into an `Unconfirmed` error for its record's topic.
    ///
    /// A timeout that names no topic counts against the whole cluster. If the cluster responds, the cause is instead
    /// one unreachable or unresponsive partition leader, which is no event's fault and must not pause other topics.
    async fn scope_timeouts_to_topics(&self, outcomes: &mut [Outcome]) {
        let has_timeouts = outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(is_delivery_timeout));
        if !has_timeouts {
            return;
        }
        if !self.cluster_responds().await {
            return;
        }

        for (outcome, item) in outcomes.iter_mut().zip(self.items) {
            if let Err(error) = outcome
                && is_delivery_timeout(error)
            {
                *error = PublishError::new(ErrorKind::Unconfirmed, error.report()).with_topic(item.record.topic());
            }
        }
    }

    /// Probes the cluster, at most until the deadline.
    async fn cluster_responds(&self) -> bool {
        match timeout_at(self.deadline, probe_cluster(self.session, self.config)).await {
            Ok(Ok(_)) => true,
            // Any error other than `Unavailable` is a response too.
            Ok(Err(error)) => error.kind() != ErrorKind::Unavailable,
            Err(_elapsed) => false,
        }
    }
}

/// The result of sending a chunk once.
struct ChunkResult {
    /// One for each item. A rejected head has its batch's error.
    outcomes: Vec<Outcome>,
    /// The indexes of the heads whose batch the broker has rejected.
    rejected_heads: Vec<usize>,
}

/// What became of one record.
enum Verdict {
    Final(Outcome),
    /// The broker rejected the record's whole batch. The record itself may be valid.
    BatchRejected(PublishError),
}

/// Returns the distinct topics of `items` that have not failed in this call.
fn usable_topics<'a>(items: impl Iterator<Item = &'a Item>, unusable: &UnusableTopics) -> Vec<&'a str> {
    let topics: HashSet<&str> = items.map(|item| item.record.topic()).collect();
    topics.into_iter().filter(|topic| !unusable.contains_key(*topic)).collect()
}

#[cfg(test)]
mod client_contract;
#[cfg(test)]
mod tests;
