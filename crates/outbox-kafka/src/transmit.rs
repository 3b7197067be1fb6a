//! Sends the records of one call in waves that the pacer admits, and resends rejected batches one record at a time.

use std::collections::{HashMap, HashSet};
use std::error::Error as _;
use std::sync::Arc;

use futures_util::FutureExt as _;
use krafka::producer::DeliveryHandle;
use krafka::{KrafkaError, Record};
use outbox_core::{ErrorKind, Outcome, PublishError, Receipt};
use tokio::time::{Instant, timeout_at};

use crate::config::KafkaConfig;
use crate::encode::batch_bytes;
use crate::error::{Stage, Verdict, classify, with_remedy};
use crate::link::Session;
use crate::producers::Lane;

/// One outcome for each record, in order. Everything has an end before `deadline`, which also bounds each wait.
pub(crate) async fn transmit(
    session: &Arc<Session>,
    records: Vec<Record>,
    deadline: Instant,
    config: &KafkaConfig,
) -> Vec<Outcome> {
    let all = |error: &PublishError| vec![Err(error.clone()); records.len()];
    // The topic is asked for below; here only whether anybody is there.
    if session.is_doubtful()
        && let Err(error) = session.probe(None, config).await
        && error.kind() == ErrorKind::Unavailable
    {
        return all(&error);
    }
    let call = Call { session, deadline, config };
    let sizes: Vec<usize> = records.iter().map(batch_bytes).collect();
    // A wave needs its whole `confirm_timeout`, and then time to diagnose missing acknowledgements.
    let start_by = deadline - config.confirm_timeout - config.connect_timeout;
    let (mut outcomes, mut unusable) = (Vec::with_capacity(records.len()), HashMap::new());
    while outcomes.len() < records.len() {
        let first = outcomes.len();
        let reserved = match first > 0 && Instant::now() >= start_by {
            true => None,
            false => session.pacer.reserve(&sizes[first..], start_by, || session.is_throttled()).await,
        };
        let Some(reservation) = reserved else {
            outcomes.resize(records.len(), Err(not_sent(session.is_throttled())));
            break;
        };
        let range = first..first + reservation.records;
        let wave = call.send_wave(&records[range.clone()], &sizes[range.clone()], &mut unusable).await;
        let acknowledged = wave.iter().zip(&sizes[range]).filter(|(outcome, _)| outcome.is_ok());
        session.pacer.acknowledged(acknowledged.map(|(_, bytes)| bytes).sum());
        outcomes.extend(wave);
    }
    call.explain_silence(&records, &mut outcomes).await;
    outcomes
}

fn not_sent(is_throttled: bool) -> PublishError {
    let cause = if is_throttled { crate::link::QUOTA_EXCEEDED } else { "earlier records took too long" };
    PublishError::new(ErrorKind::Throttled, format!("{cause}; nothing was sent"))
}

struct Call<'a> {
    session: &'a Session,
    deadline: Instant,
    config: &'a KafkaConfig,
}

impl Call<'_> {
    /// `unusable` holds the topics that have failed in this call.
    async fn send_wave(
        &self,
        records: &[Record],
        sizes: &[usize],
        unusable: &mut HashMap<String, PublishError>,
    ) -> Vec<Outcome> {
        let topics: HashSet<&str> = records.iter().map(|record| record.topic.as_str()).collect();
        let usable: Vec<&str> = topics.into_iter().filter(|topic| !unusable.contains_key(*topic)).collect();
        unusable.extend(self.session.find(usable, self.config).await);
        let lanes: Vec<Lane> = sizes.iter().map(|bytes| Lane::Batched.for_size(*bytes)).collect();
        let queued = self.queue(records.iter().zip(lanes.iter().copied()), unusable).await;
        let (mut outcomes, mut suspects) = (Vec::with_capacity(records.len()), Vec::new());
        for (index, ((waiting, record), lane)) in queued.into_iter().zip(records).zip(lanes).enumerate() {
            let stage = if lane == Lane::Batched { Stage::Queued } else { Stage::QueuedAlone };
            let (outcome, send_alone) = self.answer(waiting, record, stage).await;
            if send_alone {
                suspects.push(index);
            }
            outcomes.push(outcome);
        }
        if !suspects.is_empty() {
            self.send_alone(records, suspects, &mut outcomes).await;
        }
        outcomes
    }

    /// Queues records in order and starts sending them. A record that is not queued is never sent.
    async fn queue(
        &self,
        records: impl Iterator<Item = (&Record, Lane)>,
        unusable: &mut HashMap<String, PublishError>,
    ) -> Vec<Result<DeliveryHandle, PublishError>> {
        let mut queued = Vec::with_capacity(records.size_hint().0);
        let mut stopped: Option<PublishError> = None;
        for (record, lane) in records {
            let refused = stopped.as_ref().or_else(|| unusable.get(&record.topic));
            if let Some(error) = refused {
                queued.push(Err(error.clone()));
                continue;
            }
            let outcome = self.enqueue(record, lane).await;
            if let Err(error) = &outcome {
                match error.kind() {
                    ErrorKind::Rejected => {}
                    // What held one of a topic up holds all of it up: waiting again for each would take for ever.
                    ErrorKind::Misconfigured if error.topic().is_some() => {
                        unusable.insert(record.topic.clone(), error.clone());
                    }
                    _ => stopped = Some(error.clone()),
                }
            }
            queued.push(outcome);
        }
        if let Ok(producer) = self.session.producer(Lane::Batched, self.config).await {
            // The first poll seals the open batches. Waiting would include the records of other calls.
            let _ = producer.flush().now_or_never();
        }
        queued
    }

    async fn enqueue(&self, record: &Record, lane: Lane) -> Result<DeliveryHandle, PublishError> {
        let producer = self.session.producer(lane, self.config).await?;
        match timeout_at(self.deadline, producer.enqueue(record.clone())).await {
            Ok(outcome) => outcome.map_err(|error| self.not_queued(&error, record)),
            Err(_) => {
                Err(PublishError::new(ErrorKind::Throttled, "timed out waiting for space in the producer buffer"))
            }
        }
    }

    /// The outcome of a record, and whether it has to be sent alone to know more.
    async fn answer(
        &self,
        waiting: Result<DeliveryHandle, PublishError>,
        record: &Record,
        stage: Stage,
    ) -> (Outcome, bool) {
        let handle = match waiting {
            Ok(handle) => handle,
            Err(error) => return (Err(error), false),
        };
        match timeout_at(self.deadline, handle).await {
            Ok(Ok(_)) => (Ok(Receipt::confirmed()), false),
            Ok(Err(error)) => {
                let verdict = classify(&error, stage);
                (Err(self.failed(verdict, error, record)), verdict.send_alone)
            }
            Err(_) => {
                self.session.doubt();
                let detail = "queued, but the acknowledgement timed out";
                (Err(PublishError::new(ErrorKind::Unconfirmed, detail)), false)
            }
        }
    }

    /// Sends each suspect in a batch of its own, so that the broker's refusal can be tied to the event.
    async fn send_alone(&self, records: &[Record], suspects: Vec<usize>, outcomes: &mut [Outcome]) {
        let alone: Vec<(&Record, Lane)> = suspects.iter().map(|index| (&records[*index], Lane::Single)).collect();
        let queued = self.queue(alone.iter().copied(), &mut HashMap::new()).await;
        for ((index, waiting), (record, _)) in suspects.into_iter().zip(queued).zip(alone) {
            // One that did not even get into the buffer keeps its outcome: it was sent once already.
            if waiting.is_ok() {
                outcomes[index] = self.answer(waiting, record, Stage::QueuedAlone).await.0;
            }
        }
    }

    /// A leader that can't be reached or does not answer is no event's fault, and no reason to keep what goes to other topics.
    async fn explain_silence(&self, records: &[Record], outcomes: &mut [Outcome]) {
        let silent: Vec<usize> = (0..outcomes.len()).filter(|at| is_silence(&outcomes[*at])).collect();
        if silent.is_empty() {
            return;
        }
        // Any word of the cluster's will do, a refusal too.
        match timeout_at(self.deadline, self.session.probe(None, self.config)).await {
            Err(_) => return,
            Ok(Err(error)) if error.kind() == ErrorKind::Unavailable => return,
            Ok(_) => {}
        }
        for at in silent {
            if let Err(error) = &mut outcomes[at] {
                let silence = PublishError::new(ErrorKind::Unconfirmed, error.report());
                *error = silence.with_topic(&*records[at].topic);
            }
        }
    }

    fn not_queued(&self, error: &KrafkaError, record: &Record) -> PublishError {
        self.failed(classify(error, Stage::Queueing), error.clone(), record)
    }

    fn failed(&self, verdict: Verdict, error: KrafkaError, record: &Record) -> PublishError {
        self.session.note(&error);
        if matches!(verdict.kind, ErrorKind::Unavailable | ErrorKind::Unconfirmed) {
            self.session.doubt();
        }
        let topic = &record.topic;
        let detail = match verdict.kind {
            ErrorKind::Misconfigured if verdict.only_topic => {
                self.session.forget(topic);
                format!("topic `{topic}` rejected the event")
            }
            ErrorKind::Rejected => {
                format!("rejected a record of {} bytes for topic `{topic}`", batch_bytes(record))
            }
            ErrorKind::Throttled => format!("topic `{topic}` is throttled"),
            ErrorKind::Unconfirmed => format!("sent to topic `{topic}`, but not acknowledged"),
            ErrorKind::Unavailable => format!("not sent to topic `{topic}`"),
            _ => format!("topic `{topic}` did not accept the event"),
        };
        let publish_error = PublishError::new(verdict.kind, detail).with_source(with_remedy(error));
        // An unknown error code may be the broker's answer to every record.
        let publish_error = if verdict.kind == ErrorKind::Failed { publish_error.ambiguous() } else { publish_error };
        if verdict.only_topic { publish_error.with_topic(topic) } else { publish_error }
    }
}

/// Not answered in time, however often the client asked, or never sent for want of a leader.
fn is_silence(outcome: &Outcome) -> bool {
    outcome.as_ref().is_err_and(|error| {
        matches!(error.kind(), ErrorKind::Unconfirmed | ErrorKind::Unavailable)
            && error
                .source()
                .is_some_and(|cause| matches!(cause.downcast_ref(), Some(KrafkaError::DeliveryTimeout { .. })))
    })
}
