//! Classifies SDK and service errors into the error kinds that the relay acts on.
//!
//! [`fault_of`] reduces an SDK error to a [`Fault`], which says what happened. [`Service::classify`] maps that to an
//! error kind, by the error code if it is recognized, and otherwise by the HTTP status. A request sends a batch of
//! events, each as one entry, so a fault concerns either the whole request or one entry.
//!
//! Only the kinds `Rejected` and `Failed` count against an event. The others make the relay wait or retry.

use std::error::Error as StdError;
use std::time::Duration;

use aws_credential_types::provider::error::CredentialsError;
use aws_smithy_runtime_api::box_error::BoxError;
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_runtime_api::client::result::SdkError;
use aws_smithy_types::error::metadata::ProvideErrorMetadata;
use hyper_util::client::legacy::Error as HttpClientError;
use outbox_core::unstable::causes;
use outbox_core::{ErrorKind, PublishError};
use thiserror::Error;
use tokio::time::timeout;

// The codes in these lists are normalized: they have no namespace, no prefix such as `Kms` and no `Exception` suffix.

/// Codes for missing permissions, or a server that does not implement the operation.
const FORBIDDEN: [&str; 8] = [
    "AccessDenied",
    "UnauthorizedOperation",
    "AuthorizationError",
    "OptInRequired",
    "InvalidSecurity",
    "UnsupportedOperation",
    "InvalidAction",
    "UnknownOperation",
];
/// Codes for an unusable KMS key, such as `KmsDisabled`. SNS also returns `NotFound` for a missing topic.
const UNUSABLE_KEY: [&str; 4] = ["Disabled", "InvalidKeyUsage", "InvalidState", "NotFound"];
/// Codes for invalid or expired credentials. The state of the destination is unknown until authentication succeeds.
pub(crate) const UNAUTHENTICATED: [&str; 14] = [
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
/// Codes for an exceeded quota or an overloaded service.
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
/// Codes for internal errors of the service.
const INTERNAL: [&str; 4] = ["InternalError", "InternalFailure", "InternalServerError", "InternalServer"];
/// Codes for a message whose content or size the service does not accept.
const UNACCEPTABLE: [&str; 3] = ["InvalidMessageContents", "BatchRequestTooLong", "RequestEntityTooLarge"];

/// The maximum number of characters kept from a server's error code or message, either of which could echo event data.
const MAX_SERVER_MESSAGE_CHARS: usize = 300;

/// The operation that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Sending a batch of events.
    Sending,
    /// Checking that the queue or topic exists.
    Checking,
}

/// The reason that a request or a batch entry failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault<'a> {
    /// The request could not be built; nothing was sent.
    Unbuildable,
    /// There are no credentials; nothing was sent.
    NoCredentials,
    /// The connection or its TLS handshake failed; nothing was sent.
    NotConnected,
    /// The request timed out, the connection was lost, or the response could not be parsed.
    NoResponse,
    /// The server returned an error for the whole request.
    Refused {
        /// The HTTP status.
        status: u16,
        /// The error code, or `None` if the response did not come from the service.
        code: Option<&'a str>,
        /// The server's explanation.
        message: &'a str,
    },
    /// The service refused one entry of a batch.
    Entry {
        /// Whether the service attributes the failure to the request.
        sender_fault: bool,
        /// The error code.
        code: &'a str,
        /// The service's explanation.
        message: &'a str,
    },
}

/// The kind of an error and whether an event caused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Classification {
    /// The kind to report.
    pub kind: ErrorKind,
    /// Whether an event caused the error. If a whole batch failed this way, its events must be resent individually.
    pub blames_event: bool,
}

impl Classification {
    /// An error that no event caused.
    const fn of_kind(kind: ErrorKind) -> Self {
        Self { kind, blames_event: false }
    }

    /// An error that the content of the request caused. It has `kind` only if the request sent events.
    const fn caused_by_event(kind: ErrorKind, stage: Stage) -> Self {
        match stage {
            Stage::Sending => Self { kind, blames_event: true },
            // A health check sends no event, so the configuration must be at fault.
            Stage::Checking => Self::of_kind(ErrorKind::Misconfigured),
        }
    }

    /// An error that leaves open whether the service executed the request.
    const fn inconclusive(stage: Stage) -> Self {
        match stage {
            Stage::Sending => Self::of_kind(ErrorKind::Unconfirmed),
            Stage::Checking => Self::of_kind(ErrorKind::Unavailable),
        }
    }
}

/// A service's name and the errors that are specific to it.
#[derive(Debug, Clone, Copy)]
pub struct Service {
    /// The name in lowercase, for messages.
    pub name: &'static str,
    /// Prefixes to strip from error codes. Only the first that matches is stripped.
    pub code_prefixes: &'static [&'static str],
    /// Whether an error code, without its prefix, and its message mean that the queue or topic cannot be used.
    pub is_unusable: fn(code: &str, message: &str) -> bool,
    /// A substring of the error message for an oversized message, whose error code is a generic one.
    pub too_large: &'static str,
}

impl Service {
    /// Maps a fault to its error kind.
    #[must_use]
    pub fn classify(&self, fault: Fault<'_>, stage: Stage) -> Classification {
        match fault {
            Fault::Unbuildable => Classification::of_kind(ErrorKind::Misconfigured),
            Fault::NoCredentials | Fault::NotConnected => Classification::of_kind(ErrorKind::Unavailable),
            Fault::NoResponse => Classification::inconclusive(stage),
            Fault::Refused { status, code, message } => self.classify_refusal(status, code, message, stage),
            Fault::Entry { sender_fault, code, message } => match self.classify_code(code, message, stage) {
                Some(classification) => classification,
                None if sender_fault => Classification::caused_by_event(ErrorKind::Failed, stage),
                // The service says that the fault is its own, and that it has not stored the entry. The relay should
                // back off and retry, without counting it against the event.
                None => Classification::of_kind(ErrorKind::Throttled),
            },
        }
    }

    /// Describes a failed request for the operator. The text starts with `context`.
    pub fn describe<E: ProvideErrorMetadata>(&self, error: &SdkError<E, HttpResponse>, context: &str) -> String {
        let name = self.name;
        match fault_of(error) {
            Fault::Refused { status, code, message } => {
                let response = match code {
                    Some(code) => server_message(code, message),
                    None => server_message(&format!("HTTP status {status}"), message),
                };
                format!("{context}: {name} returned {response}")
            }
            Fault::NoCredentials => format!("{context}: no credentials"),
            Fault::NotConnected => format!("{context}: no connection to {name}"),
            Fault::NoResponse => format!("{context}: no conclusive response from {name}"),
            // `Entry` cannot occur here, because a refused entry is part of a successful response.
            Fault::Unbuildable | Fault::Entry { .. } => format!("{context}: the client could not build the request"),
        }
    }

    /// Builds the error for a send or health check request that failed as a whole.
    pub fn request_error<E>(&self, error: SdkError<E, HttpResponse>, kind: ErrorKind, context: &str) -> PublishError
    where
        E: StdError + ProvideErrorMetadata + Send + Sync + 'static,
    {
        let publish_error = PublishError::new(kind, self.describe(&error, context));

        // The description of a refusal already includes the server's message, so it needs no source.
        if matches!(fault_of(&error), Fault::Refused { .. }) {
            return publish_error;
        }

        match error.into_source() {
            Ok(source) => publish_error.with_source(Cause(source)),
            Err(_) => publish_error,
        }
    }

    /// Sends a health check request, and waits up to `limit` for its response.
    ///
    /// # Errors
    /// Returns the classified failure. Its text starts with `context`, a phrase such as "the queue could not be
    /// checked".
    pub async fn check<T, E>(
        &self,
        request: impl Future<Output = Result<T, SdkError<E, HttpResponse>>>,
        limit: Duration,
        context: &str,
    ) -> Result<T, PublishError>
    where
        E: StdError + ProvideErrorMetadata + Send + Sync + 'static,
    {
        let Ok(result) = timeout(limit, request).await else {
            let kind = self.classify(Fault::NoResponse, Stage::Checking).kind;
            return Err(PublishError::new(kind, format!("{context} within request_timeout ({limit:?})")));
        };

        result.map_err(|error| {
            let kind = self.classify(fault_of(&error), Stage::Checking).kind;
            self.request_error(error, kind, context)
        })
    }

    /// Classifies an error response to a whole request: by its code if that is recognized, and otherwise by its status.
    fn classify_refusal(&self, status: u16, code: Option<&str>, message: &str, stage: Stage) -> Classification {
        if let Some(code) = code {
            if let Some(classification) = self.classify_code(code, message, stage) {
                return classification;
            }
            // The service may have executed the request before it failed internally. An entry with such a code is known
            // not to be stored, which is why `classify_code` leaves these out.
            if INTERNAL.contains(&self.normalize_code(code)) {
                return Classification::inconclusive(stage);
            }
        }

        match status {
            429 | 503 => Classification::of_kind(ErrorKind::Throttled),
            413 => Classification::caused_by_event(ErrorKind::Rejected, stage),
            // An error without a code comes from a proxy or a wrong address rather than the service, so it must not
            // count against the event.
            300..=499 if code.is_none() => Classification::of_kind(ErrorKind::Misconfigured),
            401 | 403 | 404 => Classification::of_kind(ErrorKind::Misconfigured),
            400..=499 => Classification::caused_by_event(ErrorKind::Failed, stage),
            _ => Classification::inconclusive(stage),
        }
    }

    /// Classifies the codes that mean the same for a whole request and for one entry. Returns `None` for any other.
    fn classify_code(&self, code: &str, message: &str, stage: Stage) -> Option<Classification> {
        let code = self.normalize_code(code);

        if THROTTLED.contains(&code) {
            Some(Classification::of_kind(ErrorKind::Throttled))
        } else if FORBIDDEN.contains(&code) || UNUSABLE_KEY.contains(&code) || (self.is_unusable)(code, message) {
            Some(Classification::of_kind(ErrorKind::Misconfigured))
        } else if UNAUTHENTICATED.contains(&code) {
            Some(Classification::of_kind(ErrorKind::Unavailable))
        } else if UNACCEPTABLE.contains(&code) || message.contains(self.too_large) {
            Some(Classification::caused_by_event(ErrorKind::Rejected, stage))
        } else {
            None
        }
    }

    /// Strips the protocol- and server-specific prefixes and suffixes from an error code. For example,
    /// `com.amazonaws.sqs#KmsThrottled` becomes `Throttled`, and `AccessDeniedException` becomes `AccessDenied`.
    fn normalize_code<'a>(&self, code: &'a str) -> &'a str {
        let code = code.rsplit_once('#').map_or(code, |(_namespace, code)| code);
        let code = self.code_prefixes.iter().find_map(|prefix| code.strip_prefix(prefix)).unwrap_or(code);
        code.strip_suffix("Exception").unwrap_or(code)
    }
}

/// Formats an error code and message for the operator, truncating both.
#[must_use]
pub fn server_message(code: &str, message: &str) -> String {
    let code: String = code.chars().take(MAX_SERVER_MESSAGE_CHARS).collect();
    if message.is_empty() {
        return code;
    }

    let message: String = message.chars().take(MAX_SERVER_MESSAGE_CHARS).collect();
    format!("{code}: {message}")
}

/// Converts an SDK error to a fault.
pub fn fault_of<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>) -> Fault<'_> {
    match error {
        SdkError::ConstructionFailure(_) => Fault::Unbuildable,
        SdkError::DispatchFailure(failure) => match failure.as_connector_error() {
            Some(source) if never_connected(source) => Fault::NotConnected,
            Some(source) if lacks_credentials(source) => Fault::NoCredentials,
            _ => Fault::NoResponse,
        },
        // The status was 2xx, but the body could not be parsed.
        SdkError::ServiceError(unparsed) if unparsed.raw().status().is_success() => Fault::NoResponse,
        SdkError::ServiceError(service) => Fault::Refused {
            status: service.raw().status().as_u16(),
            code: service.err().code(),
            message: service.err().message().unwrap_or_default(),
        },
        // This covers a supplied client's own timeout, a truncated or malformed response, and future SDK variants.
        _ => Fault::NoResponse,
    }
}

/// Whether the HTTP client failed to connect and therefore sent nothing. Only hyper's connect error proves this; after
/// any other error, the request may have been sent.
fn never_connected(error: &(dyn StdError + 'static)) -> bool {
    causes(error).filter_map(|error| error.downcast_ref::<HttpClientError>()).any(HttpClientError::is_connect)
}

fn lacks_credentials(error: &(dyn StdError + 'static)) -> bool {
    causes(error).any(|cause| cause.is::<CredentialsError>())
}

/// The underlying cause of an SDK error. Unlike the SDK error, it does not hold the response headers and body.
#[derive(Debug, Error)]
#[error(transparent)]
struct Cause(BoxError);

/// Builds the error for an event that can never be sent.
#[must_use]
pub fn rejected(detail: String) -> PublishError {
    PublishError::new(ErrorKind::Rejected, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_server_message_is_truncated() {
        assert_eq!(server_message("Code", ""), "Code");
        assert_eq!(server_message("Code", "why"), "Code: why");
        assert_eq!(server_message("Code", &"\u{fc}".repeat(1000)).chars().count(), "Code: ".len() + 300);
    }
}
