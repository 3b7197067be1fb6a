//! Classifies client library and server errors into the error kinds that the relay acts on.

use outbox_core::{ErrorKind, PublishError};

use crate::response::ApiError;

/// The reason that a message was not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault<'a> {
    /// The connection is down or authentication failed. Nothing was sent.
    Unreachable,
    /// `max_in_flight` messages remained unacknowledged until the timeout. Nothing was sent.
    WindowFull,
    /// The client did not accept the message before the timeout. Nothing was sent.
    WriteBlocked,
    /// The message was sent, but no acknowledgement arrived before the timeout.
    TimedOut,
    /// The message was sent, but the connection was lost before the acknowledgement.
    Lost,
    /// No stream captures the subject, or its stream has no leader.
    NoStream,
    /// JetStream rejected the message with this error.
    JetStream(&'a ApiError),
    /// The server denied publishing on this subject.
    PublishDenied,
    /// The server denied the subscription to the reply inbox.
    RepliesDenied,
    /// The client rejected the message because it exceeds the server's `max_payload`.
    TooLarge,
}

/// The kind and scope of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Classification {
    pub(crate) kind: ErrorKind,
    /// Whether the error affects only this event's subject rather than the whole destination.
    pub(crate) only_topic: bool,
}

impl Classification {
    const fn destination(kind: ErrorKind) -> Self {
        Self { kind, only_topic: false }
    }

    const fn topic(kind: ErrorKind) -> Self {
        Self { kind, only_topic: true }
    }
}

/// Maps a fault to an error kind and scope.
pub(crate) fn classify(fault: Fault<'_>) -> Classification {
    match fault {
        Fault::Unreachable | Fault::WriteBlocked => Classification::destination(ErrorKind::Unavailable),
        Fault::WindowFull => Classification::destination(ErrorKind::Throttled),
        Fault::TimedOut | Fault::Lost => Classification::destination(ErrorKind::Unconfirmed),
        Fault::NoStream | Fault::PublishDenied => Classification::topic(ErrorKind::Misconfigured),
        Fault::RepliesDenied => Classification::destination(ErrorKind::Misconfigured),
        Fault::TooLarge => Classification::destination(ErrorKind::Rejected),
        Fault::JetStream(api_error) => classify_api_error(api_error),
    }
}

fn classify_api_error(api_error: &ApiError) -> Classification {
    match api_error.err_code {
        // The message exceeds the stream's `max_msg_size`, or its headers exceed 64 KiB.
        10054 | 10097 => Classification::destination(ErrorKind::Rejected),
        // JetStream is not enabled for this account or server.
        10035 | 10039 | 10076 => Classification::destination(ErrorKind::Misconfigured),
        // The stream is missing, sealed, offline or not the expected one, or it accepts only counters.
        10056 | 10059 | 10060 | 10109 | 10118 | 10169 | 10185 | 10194 => {
            Classification::topic(ErrorKind::Misconfigured)
        }
        // An account or server limit was reached, or JetStream as a whole is unavailable.
        10002 | 10008 | 10023 | 10028 | 10047 => Classification::destination(ErrorKind::Throttled),
        // A message with this ID is still being replicated, so its outcome is unknown. Server 2.11 also returns this
        // error after a full stream has rejected the ID, until the stream's duplicate window has passed.
        10158 => Classification::topic(ErrorKind::Unconfirmed),
        _ => classify_status(api_error.code),
    }
}

/// Classifies any other JetStream error by its category, which is an HTTP status code.
fn classify_status(status: u16) -> Classification {
    match status {
        401 | 403 | 404 => Classification::topic(ErrorKind::Misconfigured),
        // Includes a full stream (10077).
        408 | 429 | 500..=599 => Classification::topic(ErrorKind::Throttled),
        409 => Classification::topic(ErrorKind::Unconfirmed),
        _ => Classification::destination(ErrorKind::Failed),
    }
}

/// A permission violation reported in a server's `-ERR` line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Denial<'a> {
    /// Publishing on this subject was denied.
    Publish(&'a str),
    /// Subscribing to this subject was denied.
    Subscription(&'a str),
}

/// Parses an error such as `Permissions Violation for Publish to "billing.y"`, as sent by servers 2.9 to 2.15.
pub(crate) fn parse_denial(server_error: &str) -> Option<Denial<'_>> {
    const PREFIX: &str = "permissions violation for ";

    let at = server_error.to_ascii_lowercase().find(PREFIX)?;
    let rest = &server_error[at + PREFIX.len()..];
    let (operation, rest) = rest.split_once(" to \"")?;

    // A subject may contain quotation marks, so search from the end. Only a queue name can follow the subject.
    let end = rest.rfind("\" using queue \"").or_else(|| rest.rfind('"'))?;
    let subject = &rest[..end];

    match operation.to_ascii_lowercase().as_str() {
        "publish" => Some(Denial::Publish(subject)),
        "subscription" => Some(Denial::Subscription(subject)),
        _ => None,
    }
}

pub(crate) fn rejected(detail: String) -> PublishError {
    PublishError::new(ErrorKind::Rejected, detail)
}

pub(crate) fn unavailable(detail: &str) -> PublishError {
    PublishError::new(classify(Fault::Unreachable).kind, detail)
}

pub(crate) fn closed_error() -> PublishError {
    unavailable("the publisher is closed")
}

#[cfg(test)]
mod tests {
    use super::*;
    use ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unavailable, Unconfirmed};
    use Fault::{
        JetStream, Lost, NoStream, PublishDenied, RepliesDenied, TimedOut, TooLarge, Unreachable, WindowFull,
        WriteBlocked,
    };

    #[test]
    fn faults_map_to_expected_kind_and_scope() {
        fn check(fault: Fault<'_>, kind: ErrorKind, only_topic: bool) {
            assert_eq!(classify(fault), Classification { kind, only_topic }, "{fault:?}");
        }
        check(Unreachable, Unavailable, false);
        check(WriteBlocked, Unavailable, false);
        check(WindowFull, Throttled, false);
        check(TimedOut, Unconfirmed, false);
        check(Lost, Unconfirmed, false);
        check(NoStream, Misconfigured, true);
        check(PublishDenied, Misconfigured, true);
        check(RepliesDenied, Misconfigured, false);
        check(TooLarge, Rejected, false);

        let refused = |code, err_code, kind, only_topic| {
            let api_error = ApiError { code, err_code, description: String::new() };
            check(JetStream(&api_error), kind, only_topic);
        };
        refused(400, 10054, Rejected, false); // message size exceeds maximum allowed
        refused(400, 10097, Rejected, false); // header size exceeds maximum allowed of 64k
        refused(400, 10002, Throttled, false); // resource limits exceeded for account
        refused(503, 10023, Throttled, false); // insufficient resources
        refused(500, 10028, Throttled, false); // insufficient memory resources available
        refused(500, 10047, Throttled, false); // insufficient storage resources available
        refused(503, 10077, Throttled, true); // maximum messages exceeded, with discard new
        refused(503, 10008, Throttled, false); // JetStream system temporarily unavailable
        refused(429, 10167, Throttled, true); // too many requests
        refused(503, 10039, Misconfigured, false); // JetStream not enabled for account
        refused(503, 10035, Misconfigured, false); // account not found
        refused(503, 10076, Misconfigured, false); // JetStream not enabled
        refused(404, 10059, Misconfigured, true); // stream not found
        refused(400, 10060, Misconfigured, true); // expected stream does not match
        refused(400, 10056, Misconfigured, true); // stream name in subject does not match request
        refused(400, 10109, Misconfigured, true); // invalid operation on sealed stream
        refused(500, 10118, Misconfigured, true); // stream is offline
        refused(500, 10194, Misconfigured, true); // stream is offline: reason
        refused(400, 10169, Misconfigured, true); // message counter increment is missing
        refused(412, 10185, Misconfigured, true); // required api level
        refused(409, 10158, Unconfirmed, true); // duplicate message id is in process
        refused(409, 99, Unconfirmed, true);
        refused(404, 99, Misconfigured, true);
        refused(403, 99, Misconfigured, true);
        refused(400, 10003, Failed, false); // bad request
        refused(400, 10071, Failed, false); // wrong last sequence
        refused(0, 0, Failed, false);
    }

    #[test]
    fn permission_violation_is_parsed_into_operation_and_subject() {
        let check = |server_error: &str, expected| assert_eq!(parse_denial(server_error), expected, "{server_error}");
        check(r#"Permissions Violation for Publish to "billing.y""#, Some(Denial::Publish("billing.y")));
        check(r#"permissions violation for publish to "a"b""#, Some(Denial::Publish("a\"b")));
        check(r#"Permissions Violation for Subscription to "_INBOX.x.*""#, Some(Denial::Subscription("_INBOX.x.*")));
        check(r#"Permissions Violation for Subscription to "a" using queue "b""#, Some(Denial::Subscription("a")));
        check(r#"Permissions Violation for Publish with Reply of "_INBOX.x""#, None);
        check("Authorization Violation", None);
        check("Permissions Violation for ", None);
    }
}
