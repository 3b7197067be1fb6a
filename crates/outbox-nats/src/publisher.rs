//! The publisher: encode, keep the window, send, wait, report.

mod ordered;

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::Client;
use async_trait::async_trait;
use futures_util::stream::{FuturesUnordered, StreamExt};
use outbox_core::{
    Capabilities, ConfigError, Envelope, ErrorKind, Errors, Outcome, PublishError, PublishReport, Publisher, Receipt,
};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use self::ordered::OrderedCall;
use crate::answer::Answer;
use crate::batch_streams::{BatchStreams, Known};
use crate::config::NatsConfig;
use crate::connection::{Link, unreachable};
use crate::encode::{Encoder, Message, rejected};
use crate::error::{Fault, classify};
use crate::fresh::Fresh;
use crate::probe::{self, Silence, no_stream};
use crate::session::Session;
use crate::waiting::{Awaits, Reply};

/// Timeout for the stream lookup that diagnoses missing acknowledgements. It adds to the duration of a publish with
/// unacknowledged events. A healthy server responds within milliseconds.
pub const QUESTION_TIMEOUT: Duration = Duration::from_secs(2);
/// So many subjects of one publish are asked about. The events of others are sent again, in the end each one alone.
const MAX_QUESTIONS: usize = 32;

/// Publishes to NATS JetStream. See the [crate's documentation](crate) for its guarantees.
pub struct NatsPublisher {
    config: NatsConfig,
    encoder: Encoder,
    link: Link,
    /// One permit for each event that may wait for an answer.
    window: Semaphore,
    batch_streams: BatchStreams,
    fresh: Fresh,
    closed: AtomicBool,
}

/// How an event's sending ended.
enum Ended {
    Known(Outcome),
    /// It was sent, the connection is well, and no answer came in time.
    Silent(Message),
}

impl NatsPublisher {
    /// Validates the configuration without I/O. The first publish or check connects, so a relay can start while the
    /// broker is down.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect(config: NatsConfig) -> Result<Self, Errors<ConfigError>> {
        match (config.check_publishing(), config.check_connecting()) {
            (Ok(topic), Ok(access)) => Ok(Self::new(Encoder::new(topic, &config), config, Link::to(access))),
            (publishing, connecting) => {
                let mut errors = publishing.err().unwrap_or_default();
                errors.extend(connecting.err().unwrap_or_default());
                Err(errors.into())
            }
        }
    }

    /// Uses an existing client with its own TLS, credentials and reconnect policy.
    ///
    /// Ignores `url`, credentials and TLS files. While the client is disconnected, every event is `Unavailable`.
    /// Permission errors are not visible through such a client and appear as `Unconfirmed`. [`Publisher::close`] leaves
    /// the client open.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn from_client(client: Client, options: NatsConfig) -> Result<Self, Errors<ConfigError>> {
        let topic = options.check_publishing()?;
        Ok(Self::new(Encoder::new(topic, &options), options, Link::over(client)))
    }

    fn new(encoder: Encoder, config: NatsConfig, link: Link) -> Self {
        let window = Semaphore::new(config.max_in_flight);
        Self {
            config,
            encoder,
            link,
            window,
            batch_streams: BatchStreams::default(),
            fresh: Fresh::default(),
            closed: AtomicBool::new(false),
        }
    }

    /// Names the streams that may receive this publisher's events and would acknowledge them without storing them, because they
    /// have interest retention and no consumer. Empty if the user may not list streams.
    ///
    /// # Errors
    /// As [`Publisher::check`].
    pub async fn discarding_streams(&self) -> Result<Vec<String>, PublishError> {
        probe::discarding_streams(&*self.session().await?, &self.config).await
    }

    /// Names the streams that may receive this publisher's events and lack `allow_batched`, so that each aggregate
    /// delivers one event per round trip. Empty if the user may not list streams.
    ///
    /// # Errors
    /// As [`Publisher::check`].
    pub async fn unbatched_streams(&self) -> Result<Vec<String>, PublishError> {
        probe::unbatched_streams(&*self.session().await?, &self.config).await
    }

    /// Describes the problem if no stream, or not `expected_stream`, captures any subject that the topic template can
    /// render. Placeholders appear as wildcards in the text. `None` if the user may not look up streams.
    ///
    /// The lookup does not see streams of other accounts, so treat the result as a warning.
    ///
    /// # Errors
    /// As [`Publisher::check`].
    pub async fn missing_stream(&self) -> Result<Option<String>, PublishError> {
        probe::missing_stream(&*self.session().await?, &self.config).await
    }

    async fn session(&self) -> Result<Arc<Session>, PublishError> {
        if self.is_closed() { Err(closed()) } else { self.link.session(&self.config).await }
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// The longest that an event takes once there is a connection: its turn, then its answer.
    fn patience(&self) -> Duration {
        self.config.confirm_timeout.saturating_mul(2)
    }

    /// Sends ordinary messages, in order.
    async fn publish_each(
        &self,
        session: &Session,
        messages: Vec<(usize, Message)>,
        turn_by: Instant,
    ) -> Vec<(usize, Ended)> {
        let send = |(index, message)| async move { (index, self.publish_one(session, message, turn_by).await) };
        messages.into_iter().map(send).collect::<FuturesUnordered<_>>().collect().await
    }

    async fn settle(
        &self,
        session: &Session,
        events: &[Envelope],
        ended: Vec<(usize, Ended)>,
        report: &mut PublishReport,
    ) {
        if !self.batch_streams.are_unsupported() {
            let events_where = |is_new: bool| {
                let matching = ended.iter().filter(move |(_, ended)| {
                    matches!(ended, Ended::Known(Ok(Receipt { duplicate: false, .. }))) == is_new
                });
                matching.map(|(index, _)| &events[*index])
            };
            self.fresh.insert(events_where(true));
            self.fresh.remove(events_where(false));
        }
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

    fn ended(&self, fault: Fault<'_>, message: &Message, session: &Session) -> Ended {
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

#[async_trait]
impl Publisher for NatsPublisher {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.deduplicating().pipelining_batches().with_max_event_bytes(self.config.max_message_bytes)
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        let template = self.encoder.topic();
        if template.is_static() {
            return Cow::Borrowed(template.as_str());
        }
        template.render(event).map_or_else(|_| Cow::Borrowed(template.as_str()), Cow::Owned)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let mut messages = Vec::with_capacity(events.len());
        for (index, event) in events.iter().enumerate() {
            match self.encoder.encode(event) {
                Ok(message) => messages.push((index, message)),
                Err(error) => report.set(index, Err(error)),
            }
        }
        if messages.is_empty() {
            return report;
        }
        let session = match self.session().await {
            Ok(session) => session,
            Err(error) => {
                messages.iter().for_each(|(index, _)| report.set(*index, Err(error.clone())));
                return report;
            }
        };
        let turn_by = Instant::now() + self.config.confirm_timeout;
        self.fresh.remove(events);
        let ended = self.publish_each(&session, messages, turn_by).await;
        self.settle(&session, events, ended, &mut report).await;
        report
    }

    fn can_batch_in_order(&self, event: &Envelope) -> bool {
        !self.batch_streams.are_unsupported()
            && self.fresh.contains(event)
            && self.batch_streams.get(&self.topic(event)) != Known::Unsupported
    }

    async fn publish_in_order(&self, events: &[Envelope]) -> PublishReport {
        match self.session().await {
            Ok(session) => {
                let turn_by = Instant::now() + self.config.confirm_timeout;
                OrderedCall { publisher: self, session: &session, events, turn_by }.run().await
            }
            Err(error) => PublishReport::all_failed(events.len(), &error),
        }
    }

    async fn check(&self) -> Result<(), PublishError> {
        let session = self.session().await?;
        let topic = self.encoder.topic();
        let subject = topic.is_static().then(|| topic.as_str());
        probe::probe(&session, subject, &self.config).await
    }

    async fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        // All permits: nothing is in flight any more. An event that gets its turn meanwhile sees that we are closed.
        let all = u32::try_from(self.config.max_in_flight).unwrap_or(u32::MAX);
        if !self.window.is_closed() && timeout(self.patience(), self.window.acquire_many(all)).await.is_err() {
            tracing::warn!("closing the connection to nats while acknowledgements are outstanding");
        }
        self.window.close();
        self.link.close(&self.config).await;
    }
}

impl fmt::Debug for NatsPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsPublisher").field("config", &self.config).finish_non_exhaustive()
    }
}

fn closed() -> PublishError {
    unreachable("the publisher is closed")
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
