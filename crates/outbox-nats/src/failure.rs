//! Builds the errors of messages that were not acknowledged. `error::classify` gives each its kind and scope.

use outbox_core::{ErrorKind, PublishError};

use crate::config::NatsConfig;
use crate::connection::Session;
use crate::encode::Message;
use crate::error::{Fault, classify};
use crate::probe::TimeoutDiagnosis;
use crate::response::ApiError;

/// The JetStream error code for a message above the stream's `max_msg_size`.
const MESSAGE_TOO_LARGE: u64 = 10054;
/// The JetStream error code for headers above 64 KiB.
const HEADERS_TOO_LARGE: u64 = 10097;
/// The JetStream error code for a stream other than `expected_stream`.
const UNEXPECTED_STREAM: u64 = 10060;

/// A message that has failed, with the facts that its error quotes.
pub(crate) struct FailedMessage<'a> {
    pub(crate) message: &'a Message,
    pub(crate) session: &'a Session,
    pub(crate) config: &'a NatsConfig,
}

impl FailedMessage<'_> {
    /// Returns the error for `fault`, with its usual text.
    pub(crate) fn error(&self, fault: Fault<'_>) -> PublishError {
        self.error_with_text(fault, self.describe(fault))
    }

    /// Returns the error for a message above the server's limit of `max_payload` bytes.
    pub(crate) fn too_large(&self, max_payload: usize) -> PublishError {
        self.error_with_text(Fault::TooLarge, self.describe_size(max_payload))
    }

    /// Returns the error for a subject on which the user may not publish. It quotes the server's own text for this
    /// subject, whereas [`Self::error`] could quote only the session's last error.
    pub(crate) fn publish_denied(&self, server_error: &str) -> PublishError {
        let text = format!("no permission to publish on `{}`: {server_error}", self.message.subject);
        self.error_with_text(Fault::PublishDenied, text)
    }

    /// Returns the error for a missing acknowledgement. `diagnosis` is `None` if nothing is known about the subject.
    pub(crate) fn timed_out(&self, diagnosis: Option<&TimeoutDiagnosis>) -> PublishError {
        let timeout = self.describe(Fault::TimedOut);

        match diagnosis {
            Some(TimeoutDiagnosis::Misconfigured(problem)) => {
                self.error_with_text(Fault::NoStream, format!("{timeout}: {problem}"))
            }
            // The event is not at fault, and other streams are unaffected, so restrict the error to this subject.
            Some(TimeoutDiagnosis::StreamUnresponsive { hint }) => {
                let text = match hint {
                    Some(hint) => format!("{timeout}; {hint}"),
                    None => timeout,
                };
                self.error_with_text(Fault::TimedOut, text).with_topic(self.message.subject.as_str())
            }
            Some(TimeoutDiagnosis::Inconclusive) | None => self.error_with_text(Fault::TimedOut, timeout),
        }
    }

    fn error_with_text(&self, fault: Fault<'_>, text: String) -> PublishError {
        let classification = classify(fault);
        let mut error = PublishError::new(classification.kind, text);

        // `Failed` means an unknown error code, which JetStream might return for every event. Marked as ambiguous, the
        // failure counts against this event only if other events succeed.
        if classification.kind == ErrorKind::Failed {
            error = error.ambiguous();
        }
        if classification.only_topic {
            error = error.with_topic(self.message.subject.as_str());
        }
        error
    }

    fn describe(&self, fault: Fault<'_>) -> String {
        let session = self.session;
        let subject = &self.message.subject;
        let limit = self.config.confirm_timeout;

        match fault {
            Fault::TooLarge => self.describe_size(session.max_payload()),
            Fault::Unreachable => format!("the connection to nats is down{}", session.server_error_suffix()),
            Fault::WindowFull => format!("max_in_flight was reached for {limit:?} (confirm_timeout); nothing was sent"),
            Fault::WriteBlocked => {
                format!("the connection was blocked for {limit:?} (confirm_timeout); nothing was sent")
            }
            Fault::TimedOut => {
                format!("no acknowledgement within confirm_timeout ({limit:?}){}", session.server_error_suffix())
            }
            Fault::Lost => {
                format!("the connection was lost before the acknowledgement{}", session.server_error_suffix())
            }
            Fault::NoStream => format!(
                "no stream responded on `{subject}`: either its stream has no leader, or no stream has this subject"
            ),
            Fault::JetStream(api_error) => self.describe_rejection(api_error),
            Fault::PublishDenied => format!("no permission to publish on `{subject}`{}", session.server_error_suffix()),
            Fault::RepliesDenied => {
                format!("no permission to receive acknowledgements{}", session.server_error_suffix())
            }
        }
    }

    fn describe_size(&self, max_payload: usize) -> String {
        format!(
            "headers ({} bytes) and body take {} bytes, the server's max_payload allows {max_payload}",
            self.message.header_bytes,
            self.message.encoded_len()
        )
    }

    fn describe_rejection(&self, api_error: &ApiError) -> String {
        let message = self.message;
        let ApiError { err_code, description, .. } = api_error;
        let details = match *err_code {
            MESSAGE_TOO_LARGE | HEADERS_TOO_LARGE => {
                format!(" (it has {} bytes, {} of them headers)", message.encoded_len(), message.header_bytes)
            }
            UNEXPECTED_STREAM => {
                format!(" (expected_stream is `{}`)", self.config.expected_stream.as_deref().unwrap_or(""))
            }
            _ => String::new(),
        };
        format!("jetstream rejected the event on `{}`: {description} ({err_code}){details}", message.subject)
    }
}
