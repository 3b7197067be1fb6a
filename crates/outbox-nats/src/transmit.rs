//! Sends messages within the in-flight window, waits for their acknowledgements and diagnoses timeouts.
//!
//! A message waits twice: for room in the window of `max_in_flight` unacknowledged messages, until the publish call's
//! deadline `send_by`, and then for its acknowledgement, for up to `confirm_timeout`.
//!
//! A publish call first collects a [`SendResult`] per event from [`Transmitter::publish_each`]. It then passes them to
//! [`Transmitter::diagnose_and_report`], which looks up the streams of the unacknowledged ones to give a more exact
//! error.
//!
//! The `ordered` module sends batches itself, and only reserves their room in the window here.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use outbox_core::{Outcome, PublishError, PublishReport, Receipt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use crate::config::NatsConfig;
use crate::connection::{Expected, NoReply, Reply, Session};
use crate::encode::Message;
use crate::error::{Fault, closed_error};
use crate::failure::FailedMessage;
use crate::probe::{self, TimeoutDiagnosis};
use crate::response::Response;

/// The timeout of a stream lookup, which asks the server which stream captures a subject. A publish makes lookups to
/// diagnose missing acknowledgements, so this adds to its duration if events are unacknowledged. A healthy server
/// responds within milliseconds.
pub const QUESTION_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of subjects whose streams one publish call looks up after acknowledgement timeouts. Events on
/// further subjects are diagnosed on a retry, because the relay eventually sends them one at a time.
const MAX_STREAM_LOOKUPS: usize = 32;

/// Sends the messages of all concurrent publish calls on one publisher, with at most `max_in_flight` unacknowledged.
pub(crate) struct Transmitter {
    config: Arc<NatsConfig>,
    /// One permit for each unacknowledged message.
    window: Semaphore,
    closed: AtomicBool,
}

impl Transmitter {
    pub(crate) fn new(config: Arc<NatsConfig>) -> Self {
        let window = Semaphore::new(config.max_in_flight);
        Self { config, window, closed: AtomicBool::new(false) }
    }

    /// Stops sending and waits a limited time for the messages in flight.
    pub(crate) async fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);

        // Only an earlier call of this method closes the window.
        if self.window.is_closed() {
            return;
        }

        // Acquiring all permits means that nothing is in flight. A message that gets a permit meanwhile sees the
        // `closed` flag and is not sent.
        let all = u32::try_from(self.config.max_in_flight).unwrap_or(u32::MAX);
        let timed_out = timeout(self.max_publish_time(), self.window.acquire_many(all)).await.is_err();
        if timed_out {
            tracing::warn!("closing the connection to nats while acknowledgements are outstanding");
        }

        self.window.close();
    }

    /// Reserves space in the window for a batch of `length` messages.
    pub(crate) async fn reserve_batch(
        &self,
        length: usize,
        send_by: Instant,
    ) -> Result<SemaphorePermit<'_>, Fault<'static>> {
        let count = u32::try_from(length).unwrap_or(u32::MAX);
        self.reserve(count, send_by).await.map_err(|no_room| match no_room {
            // To the relay, a closed publisher is an unreachable server.
            NoRoom::Closed => Fault::Unreachable,
            NoRoom::TimedOut => Fault::WindowFull,
        })
    }

    /// Waits until `send_by` for the window to have room for `count` messages.
    async fn reserve(&self, count: u32, send_by: Instant) -> Result<SemaphorePermit<'_>, NoRoom> {
        let Ok(acquired) = timeout_at(send_by, self.window.acquire_many(count)).await else {
            return Err(NoRoom::TimedOut);
        };
        let Ok(permits) = acquired else { return Err(NoRoom::Closed) };

        // `close` sets the flag well before it closes the window.
        if self.is_closed() { Err(NoRoom::Closed) } else { Ok(permits) }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// The maximum time to publish an event once connected: waiting for the window, then for the acknowledgement.
    fn max_publish_time(&self) -> Duration {
        self.config.confirm_timeout.saturating_mul(2)
    }

    /// Sends the messages in order, without the batch protocol, and waits for their acknowledgements.
    ///
    /// `indexes` are the positions of events in the publish call, and each result is returned with its index.
    ///
    /// `encode` creates the message for an index. It runs just before the message is sent, so that the message is still
    /// in the CPU cache. Sending takes its headers, so `encode` runs again for a resend.
    pub(crate) async fn publish_each(
        &self,
        session: &Session,
        indexes: impl IntoIterator<Item = usize>,
        encode: &(dyn Fn(usize) -> Result<Message, PublishError> + Sync),
        send_by: Instant,
    ) -> Vec<(usize, SendResult)> {
        let sends = FuturesUnordered::new();
        for index in indexes {
            sends.push(self.publish_with_resends(session, index, encode, send_by));
        }
        sends.collect().await
    }

    /// Writes the results to `report`, after diagnosing any acknowledgement timeouts.
    pub(crate) async fn diagnose_and_report(
        &self,
        session: &Session,
        results: Vec<(usize, SendResult)>,
        report: &mut PublishReport,
    ) {
        let mut timed_out = Vec::new();
        for (index, result) in results {
            match result {
                SendResult::Completed(outcome) => report.set(index, outcome),
                // A message is still `Interrupted` here only if no time was left to resend it.
                SendResult::TimedOut(message) | SendResult::Interrupted(message) => timed_out.push((index, message)),
            }
        }

        if !timed_out.is_empty() {
            self.report_timeouts(session, timed_out, report).await;
        }
    }

    /// Publishes the message at `index`, and resends it after each leader change until `send_by`.
    async fn publish_with_resends(
        &self,
        session: &Session,
        index: usize,
        encode: &(dyn Fn(usize) -> Result<Message, PublishError> + Sync),
        send_by: Instant,
    ) -> (usize, SendResult) {
        loop {
            let result = self.send_and_wait(session, || encode(index), send_by).await;

            let should_resend = matches!(result, SendResult::Interrupted(_)) && Instant::now() < send_by;
            if !should_resend {
                return (index, result);
            }
        }
    }

    /// Sends one message as soon as the window has space, and waits for its acknowledgement.
    async fn send_and_wait(
        &self,
        session: &Session,
        encode: impl Fn() -> Result<Message, PublishError> + Send + Sync,
        send_by: Instant,
    ) -> SendResult {
        let mut message = match encode() {
            Ok(message) => message,
            Err(error) => return SendResult::Completed(Err(error)),
        };

        let max_payload = session.max_payload();
        if message.encoded_len() > max_payload {
            return SendResult::Completed(Err(self.error_context(&message, session).too_large(max_payload)));
        }

        let _permit = match self.reserve(1, send_by).await {
            Ok(permit) => permit,
            Err(NoRoom::Closed) => return SendResult::Completed(Err(closed_error())),
            Err(NoRoom::TimedOut) => return self.fail(Fault::WindowFull, &message, session),
        };

        let ack_by = Instant::now() + self.config.confirm_timeout;
        let mut waiter = session.register(message.subject.clone(), Expected::Ack);

        loop {
            // Sending takes the headers. The subject and the sizes remain, for error messages.
            // The box keeps this future small during its long wait for the reply.
            match Box::pin(timeout_at(ack_by, session.send(&mut message, &waiter))).await {
                Ok(Ok(())) => {}
                Ok(Err(fault)) => return self.fail(fault, &message, session),
                Err(_elapsed) => return self.fail(Fault::WriteBlocked, &message, session),
            }

            match waiter.reply_by(ack_by).await {
                Ok(reply) => return self.interpret_reply(reply, message, session),
                Err(NoReply::Disconnected) => return self.fail(Fault::Lost, &message, session),
                Err(NoReply::TimedOut) => return SendResult::TimedOut(message),
                // The server denies a copy too. If the message is only slow, the stream drops the copy as a duplicate.
                // The first reply to either counts.
                Err(NoReply::DenialMayBeDropped) => match encode() {
                    Ok(copy) => message = copy,
                    Err(error) => return SendResult::Completed(Err(error)),
                },
            }
        }
    }

    /// Converts the reply to a message that is not part of a batch into its result.
    fn interpret_reply(&self, reply: Reply, message: Message, session: &Session) -> SendResult {
        let context = self.error_context(&message, session);
        let outcome = match reply {
            Reply::Ack(Response::Stored { duplicate: true, .. }) => Ok(Receipt::duplicate()),
            Reply::Ack(Response::Stored { duplicate: false, .. }) => Ok(Receipt::confirmed()),
            Reply::Ack(Response::NoStream) => Err(context.error(Fault::NoStream)),
            Reply::Ack(Response::Error(api_error)) => Err(context.error(Fault::JetStream(&api_error))),
            Reply::PublishDenied(server_error) => {
                session.record_denial();
                Err(context.publish_denied(&server_error))
            }
            Reply::RepliesDenied(_) => Err(context.error(Fault::RepliesDenied)),
            Reply::LeaderChanged => return SendResult::Interrupted(message),
            // Raw and batch replies are never delivered to the sender of a single event. If one were, it would not be
            // an acknowledgement, so report a timeout.
            Reply::Raw { .. } | Reply::Batch(_) => Err(context.error(Fault::TimedOut)),
        };
        SendResult::Completed(outcome)
    }

    /// Looks up the streams of messages whose acknowledgements timed out, and reports the resulting errors.
    ///
    /// A subject with a core NATS subscriber but no stream is never acknowledged, which looks like a lost
    /// acknowledgement. Its events are not at fault and must wait until a stream is created.
    async fn report_timeouts(&self, session: &Session, timed_out: Vec<(usize, Message)>, report: &mut PublishReport) {
        let subjects = timed_out.iter().map(|(_, message)| message.subject.to_string()).collect();
        let diagnoses = self.diagnose_subjects(session, subjects).await;

        // Subjects beyond `MAX_STREAM_LOOKUPS` were not looked up. If a lookup found an unresponsive stream on a
        // responsive server, assume that their streams are unresponsive too.
        let fallback =
            diagnoses.values().find(|diagnosis| matches!(diagnosis, TimeoutDiagnosis::StreamUnresponsive { .. }));

        for (index, message) in timed_out {
            let diagnosis = diagnoses.get(message.subject.as_str()).or(fallback);
            report.set(index, Err(self.error_context(&message, session).timed_out(diagnosis)));
        }
    }

    /// Looks up the streams of up to [`MAX_STREAM_LOOKUPS`] distinct subjects concurrently.
    async fn diagnose_subjects(
        &self,
        session: &Session,
        mut subjects: Vec<String>,
    ) -> HashMap<String, TimeoutDiagnosis> {
        let deadline = Instant::now() + QUESTION_TIMEOUT;
        subjects.sort_unstable();
        subjects.dedup();
        subjects.truncate(MAX_STREAM_LOOKUPS);

        let lookups = FuturesUnordered::new();
        for subject in subjects {
            lookups.push(async move {
                let diagnosis = probe::diagnose_timeout(session, &subject, deadline, &self.config).await;
                (subject, diagnosis)
            });
        }
        lookups.collect().await
    }

    /// Returns the final result of a message that has failed because of `fault`.
    pub(crate) fn fail(&self, fault: Fault<'_>, message: &Message, session: &Session) -> SendResult {
        SendResult::Completed(Err(self.error_context(message, session).error(fault)))
    }

    fn error_context<'a>(&'a self, message: &'a Message, session: &'a Session) -> FailedMessage<'a> {
        FailedMessage { message, session, config: &self.config }
    }
}

/// Why the window gave no permit.
enum NoRoom {
    /// The publisher was closed before or during the wait.
    Closed,
    TimedOut,
}

/// The result of sending one message. A `Message` in it has lost its headers, and serves only to build an error.
pub(crate) enum SendResult {
    /// The outcome is final: an acknowledgement, or an error that needs no diagnosis.
    Completed(Outcome),
    /// The message was sent and the connection is up, but no acknowledgement arrived in time.
    TimedOut(Message),
    /// The message was sent, but a leader change may have lost it or its acknowledgement.
    Interrupted(Message),
}

impl SendResult {
    pub(crate) fn is_acknowledged(&self) -> bool {
        matches!(self, Self::Completed(Ok(_)))
    }

    /// Whether the stream acknowledged the message without reporting a duplicate.
    pub(crate) fn is_stored_as_new(&self) -> bool {
        matches!(self, Self::Completed(Ok(Receipt { duplicate: false, .. })))
    }
}
