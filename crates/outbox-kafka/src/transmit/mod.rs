//! Sends the records of one publish call and waits for their acknowledgements.
//!
//! Terms:
//! - An *item* is a record, with a link to the previous item of its aggregate if the call must keep their order.
//! - An aggregate's *head* is its first item that has not been acknowledged. In an unordered call, every item is a
//!   head.
//! - An *ordered batch* is a Kafka record batch that holds a head and the items that follow it. Kafka stores a batch
//!   entirely or not at all, so that is the only safe way to send an item before its predecessor is acknowledged.
//! - A *wave* is a run of consecutive items that fit into the pacer's limit on unacknowledged bytes.
//!
//! A call sends one wave at a time. It hands the ordered batches and then the remaining heads to the Kafka client's
//! queue, and waits for the outcomes. All other items are deferred: the relay sends them again, without counting a
//! failure.
//!
//! If the broker rejects a batch, it does not say which record is at fault. Each head in that batch is therefore resent
//! in a batch of its own.

mod batching;
mod failure;
mod wave;

use foldhash::{HashMap, HashSet};
use futures_util::FutureExt as _;
use krafka::Record;
use krafka::producer::DeliveryHandle;
use outbox_core::{ErrorKind, Outcome, PublishError, Receipt};
use tokio::task::unconstrained;
use tokio::time::{Instant, timeout_at};

use self::batching::{queue_batches, seal};
use self::failure::{is_delivery_timeout, not_sent, on_record_error};
pub(crate) use self::wave::Item;
use self::wave::{ItemState, QueueResult, Wave};
use crate::config::KafkaConfig;
use crate::connection::{ProducerKind, Session, TopicVerifier};
use crate::encode::batch_bytes;
use crate::error::{Stage, classify};
use crate::ordered::limits::Limits;
use crate::probe::probe_cluster;

/// Sends the records and returns their outcomes in the same order. Records that are unfinished at `deadline` fail.
pub(crate) async fn transmit(
    session: &Session,
    limits: &Limits,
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

    let call = Call { session, limits, items, deadline, config };
    let mut outcomes = call.send_in_waves().await;

    // Without a reading after every call, short delays would add up until the pacer took them for throttling.
    session.record_throttle_delay();

    call.scope_timeouts_to_topics(&mut outcomes).await;
    outcomes
}

/// The topics that have failed in this call, each with the error that its remaining records get.
type UnusableTopics = HashMap<String, PublishError>;

/// One call of [`transmit`].
struct Call<'a> {
    session: &'a Session,
    limits: &'a Limits,
    items: &'a [Item],
    deadline: Instant,
    config: &'a KafkaConfig,
}

impl Call<'_> {
    /// Sends one wave at a time, and returns the outcomes of all items.
    async fn send_in_waves(&self) -> Vec<Outcome> {
        let &Self { session, items, deadline, config, .. } = self;
        let sizes: Vec<usize> = items.iter().map(|item| batch_bytes(&item.record)).collect();

        // The latest time to start sending a wave. It leaves a whole `confirm_timeout` before the deadline, plus a
        // `connect_timeout` for the health check that diagnoses missing acknowledgements.
        let start_by = deadline - config.confirm_timeout - config.connect_timeout;

        let mut outcomes = Vec::with_capacity(items.len());
        let mut unusable = UnusableTopics::default();
        while outcomes.len() < items.len() {
            // Reserve space for the next wave. The first wave is tried even if `start_by` has already passed.
            let start = outcomes.len();
            let reserved = if start == 0 || Instant::now() < start_by {
                session.pacer.reserve(&sizes[start..], start_by, || session.measure_throttling()).await
            } else {
                None
            };
            let Some(reservation) = reserved else {
                // Time has run out, so all remaining items fail without being sent.
                outcomes.resize(items.len(), Err(not_sent(session)));
                break;
            };

            // The reservation holds the space until the wave has its outcomes.
            let end = start + reservation.records;
            let wave = Wave { items: &items[start..end], sizes: &sizes[start..end], earlier: &outcomes };
            let wave_outcomes = self.send_wave(&wave, &mut unusable).await;

            session.pacer.record_acknowledged(wave.acknowledged_bytes(&wave_outcomes));
            outcomes.extend(wave_outcomes);
        }

        outcomes
    }

    /// Sends one wave and returns the outcomes of its items. Adds the topics that fail to `unusable`.
    async fn send_wave(&self, wave: &Wave<'_>, unusable: &mut UnusableTopics) -> Vec<Outcome> {
        let topics = usable_topics(wave.items.iter(), unusable);
        let verifier = TopicVerifier { session: self.session, config: self.config };
        let failed_topics = verifier.verify_for_publish(topics).await;
        unusable.extend(failed_topics);

        let mut states = wave.nothing_queued();
        self.queue_ordered_batches(wave, &mut states, unusable).await;
        self.queue_remaining_heads(wave, &mut states, unusable).await;
        self.send_open_batches().await;

        self.await_wave(wave, states).await
    }

    /// Queues one ordered batch per partition, with as many items of each aggregate as fit.
    async fn queue_ordered_batches(&self, wave: &Wave<'_>, states: &mut [ItemState], unusable: &UnusableTopics) {
        // A topic needs ordered batches only if it has an item that is not a head.
        let topics = usable_topics(wave.items.iter().filter(|item| !wave.is_head(item)), unusable);
        let topic_limits = self.limits.get_or_fetch(&self.session.admin, topics, self.config).await;

        // Without the producer, nothing is batched. Queueing the heads then meets the same error, and reports it.
        if let Ok(producer) = self.session.producer(ProducerKind::Batched, self.config).await {
            queue_batches(&producer, wave, topic_limits, states, self.config);
        }
    }

    /// Queues each aggregate's head, unless it is already in an ordered batch.
    async fn queue_remaining_heads(&self, wave: &Wave<'_>, states: &mut [ItemState], unusable: &mut UnusableTopics) {
        let heads: Vec<usize> = (0..wave.items.len())
            .filter(|at| matches!(states[*at], ItemState::NotQueued) && wave.is_head(&wave.items[*at]))
            .collect();

        let records = heads.iter().map(|at| (&wave.items[*at].record, wave.producer_kind(*at)));
        let results = self.enqueue_all(records, unusable).await;

        for (at, result) in heads.into_iter().zip(results) {
            states[at] = match result {
                Ok(handle) => ItemState::Queued(handle),
                Err(error) => ItemState::Failed(error),
            };
        }
    }

    /// Makes the batching producer send what it holds, instead of waiting for more records. If that producer cannot be
    /// created, it holds nothing.
    async fn send_open_batches(&self) {
        if let Ok(producer) = self.session.producer(ProducerKind::Batched, self.config).await {
            seal(&producer);
        }
    }

    /// Waits for the outcomes of a wave. An item that was not queued is deferred.
    async fn await_wave(&self, wave: &Wave<'_>, states: Vec<ItemState>) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(wave.items.len());
        let mut rejected_heads = Vec::new();

        for (at, state) in states.into_iter().enumerate() {
            let item = &wave.items[at];
            let verdict = match state {
                ItemState::Queued(handle) => self.await_record(handle, &item.record, wave.stage(at)).await,
                ItemState::NotQueued => Verdict::Final(Err(PublishError::deferred())),
                ItemState::Failed(error) => Verdict::Final(Err(error)),
            };

            match verdict {
                Verdict::Final(outcome) => outcomes.push(outcome),
                Verdict::BatchRejected(error) => {
                    // The batch may have been rejected because the topic's size limit was lowered.
                    self.limits.invalidate(&item.record.topic);

                    // A head is resent below. The items that follow it must wait for it, so they are deferred.
                    if wave.is_head(item) {
                        rejected_heads.push(at);
                        outcomes.push(Err(error));
                    } else {
                        outcomes.push(Err(PublishError::deferred()));
                    }
                }
            }
        }

        if !rejected_heads.is_empty() {
            self.resend_alone(wave.items, rejected_heads, &mut outcomes).await;
        }
        outcomes
    }

    /// Resends each head of a rejected batch in a batch of its own, to identify the record at fault. The new outcome
    /// replaces the batch's error in `outcomes`.
    async fn resend_alone(&self, items: &[Item], heads: Vec<usize>, outcomes: &mut [Outcome]) {
        let records = heads.iter().map(|at| (&items[*at].record, ProducerKind::Single));
        let results = self.enqueue_all(records, &mut UnusableTopics::default()).await;
        self.send_open_batches().await;

        for (at, result) in heads.into_iter().zip(results) {
            // An error in queueing would claim that the record was never sent. It was, so the batch's error stays.
            let Ok(handle) = result else { continue };
            outcomes[at] = match self.await_record(handle, &items[at].record, Stage::InOwnBatch).await {
                Verdict::Final(outcome) => outcome,
                Verdict::BatchRejected(error) => Err(error),
            };
        }
    }

    /// Hands records to the client in order, each through the given producer. Returns one result for each. A record
    /// whose result is an error is never sent.
    async fn enqueue_all(
        &self,
        records: impl Iterator<Item = (&Record, ProducerKind)>,
        unusable: &mut UnusableTopics,
    ) -> Vec<QueueResult> {
        let mut queued = Vec::with_capacity(records.size_hint().0);
        // An error that is specific to neither a record nor a topic. It fails all remaining records.
        let mut general_error: Option<PublishError> = None;

        for (record, kind) in records {
            let earlier_error = general_error.as_ref().or_else(|| unusable.get(&record.topic));
            if let Some(error) = earlier_error {
                queued.push(Err(error.clone()));
                continue;
            }

            let result = self.enqueue(record, kind).await;
            if let Err(error) = &result {
                match error.kind() {
                    // Only this record is invalid.
                    ErrorKind::Rejected => {}
                    // The error applies to every record of this topic, so fail the remaining ones immediately instead
                    // of waiting for the same error again.
                    ErrorKind::Misconfigured if error.topic().is_some() => {
                        unusable.insert(record.topic.clone(), error.clone());
                    }
                    _ => general_error = Some(error.clone()),
                }
            }
            queued.push(result);
        }

        queued
    }

    async fn enqueue(&self, record: &Record, kind: ProducerKind) -> QueueResult {
        let producer = self.session.producer(kind, self.config).await?;

        match timeout_at(self.deadline, producer.enqueue(record.clone())).await {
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

    async fn await_record(&self, mut handle: DeliveryHandle, record: &Record, stage: Stage) -> Verdict {
        // Poll once before starting a timer. The records of a batch complete together, so only the first has to wait.
        // `unconstrained` keeps Tokio's cooperative budget from making a finished handle look pending.
        let result = match unconstrained(&mut handle).now_or_never() {
            Some(result) => Ok(result),
            None => timeout_at(self.deadline, handle).await,
        };

        match result {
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

    /// Limits each delivery timeout to its record's topic, if the cluster still responds.
    ///
    /// A timeout that names no topic counts against the whole cluster. If the cluster responds, the cause is instead
    /// one unreachable or unresponsive partition leader, which is no event's fault and must not pause other topics.
    async fn scope_timeouts_to_topics(&self, outcomes: &mut [Outcome]) {
        if !outcomes.iter().any(is_delivery_timeout) {
            return;
        }

        // Any error other than `Unavailable` is a response too.
        let Ok(probed) = timeout_at(self.deadline, probe_cluster(self.session, self.config)).await else { return };
        if probed.is_err_and(|error| error.kind() == ErrorKind::Unavailable) {
            return;
        }

        for (outcome, item) in outcomes.iter_mut().zip(self.items) {
            if is_delivery_timeout(outcome)
                && let Err(error) = outcome
            {
                *error = PublishError::new(ErrorKind::Unconfirmed, error.report()).with_topic(&*item.record.topic);
            }
        }
    }
}

/// What became of one record.
enum Verdict {
    Final(Outcome),
    /// The broker rejected the record's whole batch. The record itself may be valid.
    BatchRejected(PublishError),
}

/// Returns the distinct topics of `items` that have not failed in this call.
fn usable_topics<'a>(items: impl Iterator<Item = &'a Item>, unusable: &UnusableTopics) -> Vec<&'a str> {
    let topics: HashSet<&str> = items.map(|item| item.record.topic.as_str()).collect();
    topics.into_iter().filter(|topic| !unusable.contains_key(*topic)).collect()
}

#[cfg(test)]
mod client_contract;
#[cfg(test)]
mod tests;
