//! Publish errors and their effect on retries.
//!
//! A publisher classifies each failure, and the relay reacts in one of two ways:
//! - If the event is at fault, it waits for a retry, and only its aggregate waits with it.
//! - Otherwise the relay pauses the event's topic or the whole destination, and sends probes to test for recovery.
//!
//! Counting every failure as an attempt would blame valid events for an outage. Treating every failure as an outage
//! would let one invalid event stop all delivery. Only the publisher can tell them apart. No kind is final, because a
//! deploy can fix even a rejection. Kind names appear in tables and logs, so they are stable.

use std::error::Error;
use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use crate::publishing::causes::{causes, join_causes};

/// The maximum length of an error message in bytes, which is the limit of the `last_error` column.
pub(crate) const MAX_ERROR_BYTES: usize = 4096;

/// The suffix of a truncated message. It is ASCII because some database encodings cannot store an ellipsis character.
const TRUNCATION_SUFFIX: &str = "...";

/// The reason that an event was not acknowledged.
///
/// The relay's reaction depends on the [`ErrorKind`], and on whether the error [names a topic](Self::with_topic):
///
/// | Kind | Reaction | If it names a topic |
/// |---|---|---|
/// | `Unavailable` | Pauses the destination | (does not apply) |
/// | `Throttled` | Slows the destination | Pauses only that topic |
/// | `Unconfirmed` | Sends the event again | Pauses only that topic |
/// | `Misconfigured` | Pauses the destination | Pauses only that topic |
/// | `Rejected` | Blocks the event, and retries it | Also resumes that topic, if it is paused |
/// | `Failed` | Uses an attempt, and retries the event | (does not apply) |
///
/// There are two exceptions. If the error is [ambiguous](Self::ambiguous), the outcomes of other events decide what is
/// at fault. If the event is [deferred](Self::deferred), nothing has failed, and the relay just offers it again.
#[derive(Debug, Clone)]
pub struct PublishError(Failure);

/// The content of a [`PublishError`], which is also its `source`. Wrappers such as `anyhow` hide the error that they
/// wrap from `downcast_ref`, but not its source.
#[derive(Debug, Clone)]
struct Failure {
    kind: ErrorKind,
    detail: String,
    source: Option<Arc<dyn Error + Send + Sync>>,
    /// Text that may quote the event, and so is no part of the message.
    private: Option<Arc<PrivateText>>,
    /// The topic at fault, as `Publisher::topic` names it. `None` means all of the publisher's topics.
    topic: Option<String>,
    /// Only for a fan-out: the event's topic at the one destination that has failed.
    destination_topic: Option<Box<str>>,
    handling: Handling,
    /// Overrides the route's backoff.
    retry_delay: Option<Duration>,
    /// Overrides the route's limit on attempts.
    max_attempts: Option<NonZeroU32>,
}

/// Whether the relay reacts as the kind says. Each other variant has a method of [`PublishError`] that explains it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Handling {
    ByKind,
    Ambiguous,
    Deferred,
    Deadlocked,
    DeadLetter,
}

struct PrivateText {
    text: String,
    /// Whether the text comes from the application's own code, whose log may have it.
    may_be_logged: bool,
}

impl fmt::Debug for PrivateText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PrivateText").finish_non_exhaustive()
    }
}

impl PublishError {
    /// Creates an error. `detail` is shown to operators: use lower case and omit secrets and payloads.
    ///
    /// Control characters become spaces and the text is cut at 4 KiB, the limit of the table's column.
    pub fn new(kind: ErrorKind, detail: impl Into<String>) -> Self {
        Self::with_handling(kind, Handling::ByKind, detail.into())
    }

    fn with_handling(kind: ErrorKind, handling: Handling, detail: String) -> Self {
        Self(Failure {
            kind,
            detail: sanitize(detail, MAX_ERROR_BYTES),
            source: None,
            private: None,
            topic: None,
            destination_topic: None,
            handling,
            retry_delay: None,
            max_attempts: None,
        })
    }

    /// Creates the error for an event of an [ordered batch](crate::BatchOrder::PerAggregate) that was not sent. The
    /// publisher has held it back, because the broker could otherwise store it without the aggregate's previous event.
    /// The relay offers it again immediately, without counting an attempt or pausing anything.
    ///
    /// The error's kind is `Unavailable`. If the event has no predecessor in the batch, the relay handles the error as
    /// an ordinary `Unavailable` failure.
    #[must_use]
    pub fn deferred() -> Self {
        Self::with_handling(ErrorKind::Unavailable, Handling::Deferred, "not sent behind an earlier event".to_owned())
    }

    /// Like [`deferred`](Self::deferred), for the first event of a batch handler's call that has deadlocked. The relay
    /// also lowers that handler's concurrency.
    #[doc(hidden)]
    #[must_use]
    pub fn deadlocked() -> Self {
        Self(Failure { handling: Handling::Deadlocked, ..Self::deferred().0 })
    }

    /// Creates an [`ErrorKind::Rejected`] error for an event that its aggregate can do without. The event becomes a
    /// dead letter and later events pass it, unless the route's `on_dead` is explicitly set to `block`.
    pub fn dead_letter(detail: impl Into<String>) -> Self {
        Self::with_handling(ErrorKind::Rejected, Handling::DeadLetter, detail.into())
    }

    /// Attaches the underlying cause.
    #[must_use]
    pub fn with_source(mut self, source: impl Error + Send + Sync + 'static) -> Self {
        self.0.source = Some(Arc::new(source));
        self
    }

    /// Attaches the body of a response, which may quote the event. The relay stores it only with the failed event,
    /// and keeps it out of logs, probes and its own state.
    #[must_use]
    pub fn with_response_body(self, body: impl Into<String>) -> Self {
        self.with_private_text(body.into(), false)
    }

    /// Attaches the error of an application's handler. It is treated like a [response body](Self::with_response_body),
    /// except that the application's own log has it too.
    #[doc(hidden)]
    #[must_use]
    pub fn with_handler_error(self, error: impl Into<String>) -> Self {
        self.with_private_text(error.into(), true)
    }

    /// Turns the whole message into a [handler's error](Self::with_handler_error), and shows `summary` in its place. An
    /// error that already has such a text is unchanged.
    #[doc(hidden)]
    #[must_use]
    pub fn concealed(self, summary: &str) -> Self {
        if self.0.private.is_some() {
            return self;
        }

        let message = self.report();
        self.with_detail(summary).with_handler_error(message)
    }

    fn with_private_text(self, text: String, may_be_logged: bool) -> Self {
        let text = sanitize(text, MAX_ERROR_BYTES);
        Self(Failure { private: Some(Arc::new(PrivateText { text, may_be_logged })), ..self.0 })
    }

    /// Names the topic that the failure concerns. The table at [`PublishError`] has the effect for each kind.
    ///
    /// For [`ErrorKind::Unconfirmed`], name a topic only if the destination responds for other topics.
    ///
    /// For [`ErrorKind::Rejected`], the name resumes a paused topic. If that stayed paused, each of its events would
    /// have to wait for a probe of its own, only to be rejected.
    ///
    /// The topic must match what [`Publisher::topic`](crate::Publisher::topic) returns for the event.
    #[must_use]
    pub fn with_topic(mut self, topic: impl Into<String>) -> Self {
        self.0.topic = Some(topic.into());
        self
    }

    /// Only for a fan-out, which sends each event to several destinations. If exactly one of them has
    /// failed, pass the event's topic there.
    ///
    /// This pauses nothing. It selects the events with which the relay compares an [ambiguous](Self::ambiguous)
    /// failure. If an event goes to Kafka and to a webhook, and only the webhook fails, those are the other events with
    /// the same topic at the webhook.
    #[doc(hidden)]
    #[must_use]
    pub fn with_destination_topic(mut self, topic: &str) -> Self {
        self.0.destination_topic = Some(topic.into());
        self
    }

    /// Marks a response that does not show whether the event, its topic or the destination is at fault, such as
    /// HTTP 500. The relay then decides from the outcomes of other events; see [Blame](crate::Publisher#blame).
    ///
    /// Applies to:
    /// - [`ErrorKind::Failed`] and [`ErrorKind::Misconfigured`].
    /// - [`ErrorKind::Unconfirmed`], if only this event's request failed, and not a connection that others share.
    #[must_use]
    pub const fn ambiguous(mut self) -> Self {
        if matches!(self.0.handling, Handling::ByKind) {
            self.0.handling = Handling::Ambiguous;
        }
        self
    }

    /// Chooses the delay before the event is sent again, up to 365 days. It replaces the route's backoff, and the event
    /// is not sent sooner as a probe. If the failure pauses a topic, the topic is not probed sooner either.
    #[must_use]
    pub const fn with_retry_delay(mut self, delay: Duration) -> Self {
        self.0.retry_delay = Some(delay);
        self
    }

    /// Replaces the route's `max_attempts` if this failure uses an attempt. Zero is no valid limit, and is ignored.
    ///
    /// The limit decides when the event is blocked or dead-lettered. A blocked event is still retried.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_max_attempts(mut self, attempts: u32) -> Self {
        self.0.max_attempts = NonZeroU32::new(attempts);
        self
    }

    /// Replaces the message and removes the [source](Self::with_source), for example to redact them. Keeps the
    /// classification and the [response body](Self::with_response_body).
    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> Self {
        Self(Failure { detail: sanitize(detail.into(), MAX_ERROR_BYTES), source: None, ..self.0 })
    }

    /// Changes the kind, and removes the rest of the classification.
    #[doc(hidden)]
    #[must_use]
    pub fn reclassified(self, kind: ErrorKind) -> Self {
        let plain = Self::new(kind, self.report());
        Self(Failure { private: self.0.private, ..plain.0 })
    }

    /// Returns the error kind.
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// The topic at fault; `None` means the whole destination.
    #[must_use]
    pub fn topic(&self) -> Option<&str> {
        self.0.topic.as_deref()
    }

    /// Returns the value of [`with_destination_topic`](Self::with_destination_topic).
    #[doc(hidden)]
    #[must_use]
    pub fn destination_topic(&self) -> Option<&str> {
        self.0.destination_topic.as_deref()
    }

    /// Whether the error is [ambiguous](Self::ambiguous).
    #[must_use]
    pub const fn is_ambiguous(&self) -> bool {
        matches!(self.0.handling, Handling::Ambiguous)
    }

    /// Whether the error is [deferred](Self::deferred).
    #[must_use]
    pub const fn is_deferred(&self) -> bool {
        matches!(self.0.handling, Handling::Deferred | Handling::Deadlocked)
    }

    /// Whether the error comes from [`dead_letter`](Self::dead_letter).
    #[must_use]
    pub const fn is_dead_letter(&self) -> bool {
        matches!(self.0.handling, Handling::DeadLetter)
    }

    /// Returns the value of [`with_retry_delay`](Self::with_retry_delay).
    #[must_use]
    pub const fn retry_delay(&self) -> Option<Duration> {
        self.0.retry_delay
    }

    /// Returns the value of [`with_max_attempts`](Self::with_max_attempts).
    #[doc(hidden)]
    #[must_use]
    pub fn max_attempts(&self) -> Option<u32> {
        self.0.max_attempts.map(NonZeroU32::get)
    }

    /// Whether the error comes from [`deadlocked`](Self::deadlocked).
    #[doc(hidden)]
    #[must_use]
    pub const fn is_deadlock(&self) -> bool {
        matches!(self.0.handling, Handling::Deadlocked)
    }

    /// Formats the message and its causes as one line of at most 4 KiB. It omits a
    /// [response body](Self::with_response_body) and a handler's own error, so it is safe to show anywhere.
    #[must_use]
    pub fn report(&self) -> String {
        sanitize(join_causes(causes(&self.0)), MAX_ERROR_BYTES)
    }

    /// Like [`report`](Self::report), with a handler's own error.
    #[doc(hidden)]
    #[must_use]
    pub fn log_report(&self) -> String {
        if self.0.private.as_ref().is_some_and(|private| private.may_be_logged) {
            self.full_report()
        } else {
            self.report()
        }
    }

    /// Like [`report`](Self::report), with a response body or a handler's own error. It may quote the event, so store it
    /// only with that.
    #[must_use]
    pub fn full_report(&self) -> String {
        match &self.0.private {
            Some(private) => sanitize(format!("{}: {}", self.report(), private.text), MAX_ERROR_BYTES),
            None => self.report(),
        }
    }

    /// Returns the outermost `PublishError` that `error` is or has among its sources.
    #[doc(hidden)]
    #[must_use]
    pub fn find_in(error: &(dyn Error + 'static)) -> Option<Self> {
        causes(error).find_map(|cause| cause.downcast_ref::<Failure>()).cloned().map(Self)
    }
}

impl fmt::Display for PublishError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.0.kind, self.0.detail)
    }
}

impl Error for PublishError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)
    }
}

impl Error for Failure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.source.as_deref().map(|error| error as &(dyn Error + 'static))
    }
}

/// Classifies a publish failure.
///
/// The kind determines what the relay pauses and whether it counts an attempt, so publishers must report it accurately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Nothing was sent: connecting, authenticating or opening a channel failed. Uses no attempt; opens the
    /// destination's circuit breaker.
    Unavailable,
    /// The broker applied backpressure (blocked, over quota or queue full). Uses no attempt; pauses the named topic, or
    /// slows the destination if none is named.
    ///
    /// If [each event is a separate request](crate::CallMode::Requests) and other requests succeed, the relay
    /// only runs fewer requests at once.
    Throttled,
    /// The event was sent and may have arrived, but the acknowledgement was lost or late. Uses no attempt; the event is
    /// resent with the same ID.
    Unconfirmed,
    /// An exchange, queue, stream, binding or permission is missing. Uses no attempt; pauses the named topic, or the
    /// whole destination if none is named, until fixed.
    Misconfigured,
    /// The destination does not accept the event as it is, for example because of its size. By default, the event is
    /// blocked at once, and is retried until the cause is fixed or an operator skips it.
    Rejected,
    /// Any other failure of this event. Uses one attempt, unless it is [ambiguous](PublishError::ambiguous).
    Failed,
}

impl ErrorKind {
    /// Returns the stable, lowercase name used in logs, metrics and tables.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unavailable => "unavailable",
            Self::Throttled => "throttled",
            Self::Unconfirmed => "unconfirmed",
            Self::Misconfigured => "misconfigured",
            Self::Rejected => "rejected",
            Self::Failed => "failed",
        }
    }
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Replaces control characters with spaces and truncates the text to `max_bytes`.
pub(crate) fn sanitize(mut text: String, max_bytes: usize) -> String {
    if text.contains(char::is_control) {
        text = text.replace(char::is_control, " ");
    }

    if text.len() > max_bytes {
        let cut = text.floor_char_boundary(max_bytes.saturating_sub(TRUNCATION_SUFFIX.len()));
        text.truncate(cut);
        text.push_str(TRUNCATION_SUFFIX);
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_message_is_truncated_with_ascii_suffix() {
        let check = |detail: String, bytes: usize, end: &str| {
            let report = PublishError::new(ErrorKind::Failed, detail).report();
            assert_eq!(report.len(), bytes);
            assert!(report.ends_with(end), "{end}");
        };
        check("x".repeat(MAX_ERROR_BYTES), MAX_ERROR_BYTES, "x");
        check("x".repeat(MAX_ERROR_BYTES + 1), MAX_ERROR_BYTES, "x...");
        check("ż".repeat(MAX_ERROR_BYTES), MAX_ERROR_BYTES - 1, "ż...");
        check("a\nb".to_owned(), 3, "a b");
    }
}
