//! Sends messages within the in-flight window, waits for their acknowledgements and diagnoses timeouts.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use outbox_core::{ErrorKind, Outcome, PublishError, PublishReport, Receipt};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use crate::config::NatsConfig;
use crate::connection::{Awaits, Reply, Session};
use crate::encode::Message;
use crate::error::{Fault, classify, closed, rejected};
use crate::probe::{self, Silence, no_stream};
use crate::response::Answer;

/// Timeout for the stream lookup that diagnoses missing acknowledgements. It adds to the duration of a publish with
/// unacknowledged events. A healthy server responds within milliseconds.
pub const QUESTION_TIMEOUT: Duration = Duration::from_secs(2);
/// So many subjects of one publish are asked about. The events of others are sent again, in the end each one alone.
const MAX_QUESTIONS: usize = 32;

/// How an event's sending ended.
pub(crate) enum Ended {
    Known(Outcome),
    /// It was sent, the connection is well, and no answer came in time.
    Silent(Message),
}

/// Sends the messages of all calls of one publisher, at most `max_in_flight` at a time.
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
        // All permits: nothing is in flight any more. An event that gets its turn meanwhile sees that we are closed.
        let all = u32::try_from(self.config.max_in_flight).unwrap_or(u32::MAX);
        if !self.window.is_closed() && timeout(self.patience(), self.window.acquire_many(all)).await.is_err() {
            tracing::warn!("closing the connection to nats while acknowledgements are outstanding");
        }
        self.window.close();
    }

    /// Reserves space in the window for a batch of `length` messages.
    pub(crate) async fn reserve_batch(
        &self,
        length: usize,
        turn_by: Instant,
    ) -> Result<SemaphorePermit<'_>, Fault<'static>> {
        let permits = self.window.acquire_many(u32::try_from(length).unwrap_or(u32::MAX));
        match timeout_at(turn_by, permits).await {
            Ok(Ok(permits)) if !self.is_closed() => Ok(permits),
            Ok(_) => Err(Fault::Unreachable),
            Err(_) => Err(Fault::WindowFull),
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// The longest that an event takes once there is a connection: its turn, then its answer.
    fn patience(&self) -> Duration {
        self.config.confirm_timeout.saturating_mul(2)
    }

    /// Sends ordinary messages, in order.
    pub(crate) async fn publish_each(
        &self,
        session: &Session,
        messages: Vec<(usize, Message)>,
        turn_by: Instant,
    ) -> Vec<(usize, Ended)> {
        let send = |(index, message)| async move { (index, self.publish_one(session, message, turn_by).await) };
        messages.into_iter().map(send).collect::<FuturesUnordered<_>>().collect().await
    }

    /// Writes the results to `report`, after diagnosing any acknowledgement timeouts.
    pub(crate) async fn report(&self, session: &Session, ended: Vec<(usize, Ended)>, report: &mut PublishReport) {
        let mut silent = Vec::new();
        for (index, ended) in ended {
            match ended {
                Ended::Known(outcome) => report.set(index, outcome),
                Ended::Silent(message) => silent.push((index, message)),
            }
        }
        if !silent.is_empty() {
            self.explain_silence(session, silent, report).await;
        }
    }

    /// Sends one event when the window has room, and waits for its answer.
    async fn publish_one(&self, session: &Session, mut message: Message, turn_by: Instant) -> Ended {
        let max_payload = session.max_payload();
        if message.bytes() > max_payload {
            return Ended::Known(Err(too_large(&message, max_payload)));
        }
        let _permit = match timeout_at(turn_by, self.window.acquire()).await {
            Ok(Ok(permit)) if !self.is_closed() => permit,
            Ok(_) => return Ended::Known(Err(closed())),
            Err(_) => return self.ended(Fault::WindowFull, &message, session),
        };
        let answer_by = Instant::now() + self.config.confirm_timeout;
        let mut wait = session.wait(&message.subject, Awaits::Confirm);
        match timeout_at(answer_by, session.send(&mut message, &wait)).await {
            Ok(Ok(())) => {}
            Ok(Err(fault)) => return self.ended(fault, &message, session),
            Err(_) => return self.ended(Fault::Stuck, &message, session),
        }
        let reply = match timeout_at(answer_by, wait.reply()).await {
            Ok(Some(reply)) => reply,
            Ok(None) => return self.ended(Fault::Lost, &message, session),
            Err(_) => return Ended::Silent(message),
        };
        let outcome = match reply {
            Reply::Event(Answer::Stored { duplicate: true }) => Ok(Receipt::duplicate()),
            Reply::Event(Answer::Stored { duplicate: false }) => Ok(Receipt::confirmed()),
            Reply::Event(Answer::NoStream) => Err(self.explain(Fault::NoStream, &message, session)),
            Reply::Event(Answer::Refused(refusal)) => Err(self.explain(Fault::Refused(&refusal), &message, session)),
            Reply::PublishDenied(words) => {
                let detail = format!("no permission to publish on `{}`: {words}", message.subject);
                Err(verdict(Fault::PublishDenied, &message, detail))
            }
            Reply::AnswersDenied(_) => Err(self.explain(Fault::AnswersDenied, &message, session)),
            // These are never sent to a wait for a single event.
            Reply::Question { .. } | Reply::Batch(_) => Err(self.explain(Fault::TimedOut, &message, session)),
        };
        Ended::Known(outcome)
    }

    /// Finds out why events were not answered. A subject that only an ordinary subscriber listens on is silent for
    /// ever, and looks like a lost answer: without a stream it waits for one, and no event is to blame.
    async fn explain_silence(&self, session: &Session, silent: Vec<(usize, Message)>, report: &mut PublishReport) {
        let by = Instant::now() + QUESTION_TIMEOUT;
        let mut subjects: Vec<_> = silent.iter().map(|(_, message)| message.subject.clone()).collect();
        subjects.sort_unstable();
        subjects.dedup();
        subjects.truncate(MAX_QUESTIONS);
        let ask = |subject: String| async move {
            let silence = probe::explain_silence(session, &subject, by, &self.config).await;
            (subject, silence)
        };
        let answers: HashMap<_, _> = subjects.into_iter().map(ask).collect::<FuturesUnordered<_>>().collect().await;
        // JetStream answers: what holds for those subjects that it was asked about is likely for the others.
        let any = answers.values().find(|silence| matches!(silence, Silence::OfStream(_)));
        for (index, message) in silent {
            let mut error = self.explain(Fault::TimedOut, &message, session);
            match answers.get(&message.subject).or(any) {
                Some(Silence::NoStream(problem)) => {
                    let detail = format!("{}: {problem}", error.report());
                    error = verdict(Fault::NoStream, &message, detail);
                }
                // No event's fault, and no reason to keep what goes to other streams.
                Some(Silence::OfStream(more)) => {
                    error = verdict(Fault::TimedOut, &message, format!("{}{more}", error.report()));
                    error = error.with_topic(message.subject.as_str());
                }
                Some(Silence::Unexplained) | None => {}
            }
            report.set(index, Err(error));
        }
    }

    pub(crate) fn ended(&self, fault: Fault<'_>, message: &Message, session: &Session) -> Ended {
        Ended::Known(Err(self.explain(fault, message, session)))
    }

    fn explain(&self, fault: Fault<'_>, message: &Message, session: &Session) -> PublishError {
        let (subject, limit) = (&message.subject, self.config.confirm_timeout);
        let detail = match fault {
            Fault::TooLarge => return too_large(message, session.max_payload()),
            Fault::Unreachable => format!("the connection to nats is down{}", session.because()),
            Fault::WindowFull => format!("max_in_flight was reached for {limit:?} (confirm_timeout); nothing was sent"),
            Fault::Stuck => format!("the connection was blocked for {limit:?} (confirm_timeout); nothing was sent"),
            Fault::TimedOut => format!("no acknowledgement within confirm_timeout ({limit:?}){}", session.because()),
            Fault::Lost => format!("the connection was lost before the acknowledgement{}", session.because()),
            Fault::NoStream => no_stream(subject),
            Fault::Refused(refusal) => {
                let (code, text) = (refusal.err_code, &refusal.description);
                let (bytes, headers) = (message.bytes(), message.header_bytes);
                let figures = match code {
                    10054 | 10097 => format!(" (it has {bytes} bytes, {headers} of them headers)"),
                    10060 => {
                        format!(" (expected_stream is `{}`)", self.config.expected_stream.as_deref().unwrap_or(""))
                    }
                    _ => String::new(),
                };
                format!("jetstream rejected the event on `{subject}`: {text} ({code}){figures}")
            }
            Fault::PublishDenied => format!("no permission to publish on `{subject}`{}", session.because()),
            Fault::AnswersDenied => format!("no permission to receive acknowledgements{}", session.because()),
        };
        verdict(fault, message, detail)
    }
}

fn verdict(fault: Fault<'_>, message: &Message, detail: String) -> PublishError {
    let verdict = classify(fault);
    let error = PublishError::new(verdict.kind, detail);
    // `Failed` stands for an unknown error code, which JetStream may return for every event.
    let error = if verdict.kind == ErrorKind::Failed { error.ambiguous() } else { error };
    if verdict.only_topic { error.with_topic(message.subject.as_str()) } else { error }
}

fn too_large(message: &Message, max_payload: usize) -> PublishError {
    let (bytes, headers) = (message.bytes(), message.header_bytes);
    rejected(format!(
        "headers ({headers} bytes) and body take {bytes} bytes, the server's max_payload allows {max_payload}"
    ))
}
