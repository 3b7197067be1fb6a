//! What went wrong and who is to blame: one pure function decides.

use std::error::Error as StdError;

use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_sqs::config::http::HttpResponse;
use aws_sdk_sqs::error::{BoxError, ProvideErrorMetadata, SdkError};
use hyper_util::client::legacy::Error as HttpClientError;
use outbox_core::{ErrorKind, PublishError};
use thiserror::Error;

/// What was asked of SQS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// To take events.
    Sending,
    /// Only whether the queue is there.
    Checking,
}

/// Why there is no success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault<'a> {
    /// No request could be made; nothing was sent.
    Unbuildable,
    /// There are no credentials; nothing was sent.
    NoCredentials,
    /// The connection or its TLS handshake failed; nothing was sent.
    NotConnected,
    /// No answer in time, a connection that broke, an answer that could not be read.
    NoResponse,
    /// SQS answered the request as a whole with a refusal.
    Refused {
        status: u16,
        /// Absent when whoever answered was not SQS.
        code: Option<&'a str>,
        message: &'a str,
    },
    /// SQS refused one entry of a batch.
    Entry { sender_fault: bool, code: &'a str, message: &'a str },
}

/// What the relay should act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Classification {
    pub(crate) kind: ErrorKind,
    /// The event itself is refused. When that was said of several at once, each must be tried alone.
    pub(crate) blames_event: bool,
}

/// What may stand before a code; the last two are those of the queue's key.
const PREFIXES: [&str; 3] = ["AWS.SimpleQueueService.", "KMS.", "Kms"];

const MISSING: [&str; 4] = ["QueueDoesNotExist", "NonExistentQueue", "QueueDeletedRecently", "InvalidAddress"];
/// The login is known and may not do this, or the queue's key may not be used, or this is no SQS.
const FORBIDDEN: [&str; 12] = [
    "AccessDenied",
    "UnauthorizedOperation",
    "AuthorizationError",
    "OptInRequired",
    "InvalidSecurity",
    "UnsupportedOperation",
    "InvalidAction",
    "UnknownOperation",
    "Disabled",
    "InvalidKeyUsage",
    "InvalidState",
    "NotFound",
];
/// The login is not known, or no longer: nothing of the destination can be told before it is.
const UNAUTHENTICATED: [&str; 14] = [
    "InvalidClientTokenId",
    "UnrecognizedClient",
    "SignatureDoesNotMatch",
    "InvalidSignature",
    "IncompleteSignature",
    "MissingAuthenticationToken",
    "MissingAuthentication",
    "ExpiredToken",
    "InvalidToken",
    "InvalidAccessKeyId",
    "AuthFailure",
    "NotAuthorized",
    "RequestExpired",
    "RequestTimeTooSkewed",
];
const THROTTLED: [&str; 12] = [
    "Throttling",
    "Throttled",
    "RequestThrottled",
    "OverLimit",
    "TooManyRequests",
    "RequestLimitExceeded",
    "LimitExceeded",
    "BandwidthLimitExceeded",
    "ProvisionedThroughputExceeded",
    "PriorRequestNotComplete",
    "SlowDown",
    "ServiceUnavailable",
];
/// SQS itself failed.
const INTERNAL: [&str; 4] = ["InternalError", "InternalFailure", "InternalServerError", "InternalServer"];
const UNACCEPTABLE: [&str; 3] = ["InvalidMessageContents", "BatchRequestTooLong", "RequestEntityTooLarge"];

/// The one place where faults become kinds.
pub(crate) fn classify(fault: Fault<'_>, stage: Stage) -> Classification {
    use ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unavailable, Unconfirmed};
    let of_kind = |kind| Classification { kind, blames_event: false };
    let event_fault = |kind| match stage {
        Stage::Sending => Classification { kind, blames_event: true },
        // A check carries no event that could be at fault.
        Stage::Checking => of_kind(Misconfigured),
    };
    let no_response = match stage {
        Stage::Sending => Unconfirmed,
        Stage::Checking => Unavailable,
    };
    let (code, message) = match fault {
        Fault::Unbuildable => return of_kind(Misconfigured),
        Fault::NoCredentials | Fault::NotConnected => return of_kind(Unavailable),
        Fault::NoResponse => return of_kind(no_response),
        Fault::Refused { code, message, .. } => (code.map(normalize_code), message),
        Fault::Entry { code, message, .. } => (Some(normalize_code(code)), message),
    };
    let is = |codes: &[&str]| code.is_some_and(|code| codes.contains(&code));
    if is(&THROTTLED) {
        return of_kind(Throttled);
    }
    if is(&MISSING) || is(&FORBIDDEN) {
        return of_kind(Misconfigured);
    }
    if is(&UNAUTHENTICATED) {
        return of_kind(Unavailable);
    }
    if is(&UNACCEPTABLE) || (code.is_some() && is_about_size(message)) {
        return event_fault(Rejected);
    }
    match fault {
        // SQS reports a server fault, so the event is not to blame, whatever the code.
        Fault::Entry { sender_fault: false, .. } => of_kind(Throttled),
        Fault::Entry { .. } => event_fault(Failed),
        _ if is(&INTERNAL) => of_kind(no_response),
        Fault::Refused { status, .. } => match status {
            429 | 503 => of_kind(Throttled),
            413 => event_fault(Rejected),
            // A refusal without a code is not from SQS: a proxy, a wrong address. No event is to pay for it.
            300..=499 if code.is_none() => of_kind(Misconfigured),
            401 | 403 | 404 => of_kind(Misconfigured),
            400..=499 => event_fault(Failed),
            _ => of_kind(no_response),
        },
        _ => of_kind(no_response),
    }
}

/// The code without what differs between protocols and servers.
fn normalize_code(code: &str) -> &str {
    let code = code.rsplit_once('#').map_or(code, |(_, code)| code);
    let code = PREFIXES.iter().find_map(|prefix| code.strip_prefix(prefix)).unwrap_or(code);
    code.strip_suffix("Exception").unwrap_or(code)
}

/// `InvalidParameterValue` says by its text alone that a message is too large for the queue: `One or more parameters
/// are invalid. Reason: Message must be shorter than 262144 bytes.`
fn is_about_size(message: &str) -> bool {
    message.contains("must be shorter than")
}

/// The longest part of a server's own words that is kept, in characters; it should not, but might, repeat data.
const MAX_SERVER_MESSAGE_CHARS: usize = 300;

/// What SQS said, for the operator.
pub(crate) fn server_message(code: &str, message: &str) -> String {
    let code: String = code.chars().take(MAX_SERVER_MESSAGE_CHARS).collect();
    match message {
        "" => code,
        message => format!("{code}: {}", message.chars().take(MAX_SERVER_MESSAGE_CHARS).collect::<String>()),
    }
}

/// The fault in an error of the SDK.
pub(crate) fn fault_of<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> Fault<'_> {
    match error {
        SdkError::ConstructionFailure(_) => Fault::Unbuildable,
        SdkError::DispatchFailure(failure) => match failure.as_connector_error() {
            Some(source) if never_connected(source) => Fault::NotConnected,
            Some(source) if lacks_credentials(source) => Fault::NoCredentials,
            _ => Fault::NoResponse,
        },
        // A success that could not be read.
        SdkError::ServiceError(unparsed) if unparsed.raw().status().is_success() => Fault::NoResponse,
        SdkError::ServiceError(service) => Fault::Refused {
            status: service.raw().status().as_u16(),
            code: service.err().code(),
            message: service.err().message().unwrap_or_default(),
        },
        // A time-out of the caller's own client, an answer that broke off or makes no sense, and what is yet to come.
        _ => Fault::NoResponse,
    }
}

/// Whether the HTTP client got no connection, and so sent nothing. It is said by the client's own error alone; where
/// that is absent something may have been sent.
fn never_connected(error: &(dyn StdError + 'static)) -> bool {
    chain(error).filter_map(|error| error.downcast_ref::<HttpClientError>()).any(HttpClientError::is_connect)
}

fn lacks_credentials(error: &(dyn StdError + 'static)) -> bool {
    chain(error).any(<dyn StdError>::is::<CredentialsError>)
}

fn chain<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// What is behind an error of the SDK, without the answer's headers and body.
#[derive(Debug, Error)]
#[error(transparent)]
pub(crate) struct Cause(BoxError);

/// The error of an event, or of a check, for a request that failed as a whole.
pub(crate) fn request_error<E>(error: SdkError<E, HttpResponse>, kind: ErrorKind, context: &str) -> PublishError
where
    E: StdError + ProvideErrorMetadata + Send + Sync + 'static,
{
    let detail = match fault_of(&error) {
        Fault::Refused { status, code, message } => {
            format!(
                "{context}: sqs returned {}",
                server_message(code.unwrap_or(&format!("HTTP status {status}")), message)
            )
        }
        Fault::NoCredentials => format!("{context}: no credentials"),
        Fault::NotConnected => format!("{context}: no connection to sqs"),
        Fault::NoResponse => format!("{context}: no conclusive response from sqs"),
        Fault::Unbuildable | Fault::Entry { .. } => format!("{context}: the client could not build the request"),
    };
    let refused = matches!(fault_of(&error), Fault::Refused { .. });
    let publish_error = PublishError::new(kind, detail);
    match error.into_source() {
        // A refusal's own words are in the sentence already.
        Ok(source) if !refused => publish_error.with_source(Cause(source)),
        _ => publish_error,
    }
}

pub(crate) fn rejected(detail: String) -> PublishError {
    PublishError::new(ErrorKind::Rejected, detail)
}

#[cfg(test)]
mod tests;
