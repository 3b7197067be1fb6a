//! Classifies the failures of a request. Performs no I/O.
//!
//! The statuses come from <https://cloud.google.com/pubsub/docs/reference/error-codes>.

use std::fmt;

use outbox_core::{ErrorKind, PublishError};
use reqwest::StatusCode;
use serde::Deserialize;

/// The reason that a request did not succeed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The request was not sent.
    NotSent(PublishError),
    /// The request may have been executed, but there is no usable response.
    NoResponse(PublishError),
    /// The server responded with an error.
    Refused(Refusal),
}

/// An error response.
#[derive(Debug)]
pub(crate) struct Refusal {
    code: StatusCode,
    /// Absent if the response came from something other than the API, such as a load balancer.
    error: Option<ApiError>,
}

#[derive(Debug, Deserialize)]
struct ApiError {
    /// A name such as `NOT_FOUND`.
    status: String,
    #[serde(default)]
    message: String,
    #[serde(default)]
    details: Vec<Detail>,
}

#[derive(Debug, Deserialize)]
struct Detail {
    #[serde(default)]
    reason: String,
}

impl Failure {
    /// Classifies an error of the HTTP client.
    pub(crate) fn of_transport(error: reqwest::Error) -> Self {
        if error.is_connect() {
            let failure = PublishError::new(ErrorKind::Unavailable, "cannot connect to Pub/Sub");
            return Self::NotSent(failure.with_source(error));
        }

        let detail = if error.is_timeout() {
            "Pub/Sub did not respond within request_timeout"
        } else {
            "the connection to Pub/Sub failed"
        };
        Self::NoResponse(PublishError::new(ErrorKind::Unconfirmed, detail).with_source(error))
    }

    /// Classifies an error response.
    pub(crate) fn of_response(code: StatusCode, body: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Body {
            error: ApiError,
        }

        let error = serde_json::from_slice::<Body>(body).ok().map(|body| body.error);
        Self::Refused(Refusal { code, error })
    }

    /// The API's name for the error, such as `NOT_FOUND`, if the API responded.
    pub(crate) fn status(&self) -> Option<&str> {
        match self {
            Self::Refused(Refusal { error: Some(error), .. }) => Some(&error.status),
            _ => None,
        }
    }

    /// Whether the project or the token is unusable, rather than one permission missing.
    pub(crate) fn denies_every_request(&self) -> bool {
        // The values of `google.api.ErrorReason` that cannot depend on the method or the topic.
        const REASONS: [&str; 9] = [
            "ACCESS_TOKEN_SCOPE_INSUFFICIENT",
            "ACCOUNT_STATE_INVALID",
            "BILLING_DISABLED",
            "CONSUMER_INVALID",
            "CONSUMER_SUSPENDED",
            "RESOURCE_PROJECT_INVALID",
            "RESOURCE_USAGE_RESTRICTION_VIOLATED",
            "SERVICE_DISABLED",
            "USER_PROJECT_DENIED",
        ];
        let Self::Refused(Refusal { error: Some(error), .. }) = self else { return false };

        error.details.iter().any(|detail| REASONS.contains(&detail.reason.as_str()))
    }

    /// Returns the outcome of the events in a failed publish request.
    pub(crate) fn into_publish_error(self) -> PublishError {
        let refusal = match self {
            Self::NotSent(error) | Self::NoResponse(error) => return error,
            Self::Refused(refusal) => refusal,
        };

        let error = PublishError::new(refusal.kind(), refusal.to_string());
        // A schema can refuse one event or all of them, so the relay compares it with other events.
        if error.kind() == ErrorKind::Failed { error.ambiguous() } else { error }
    }

    /// Returns the result of a failed health check, which carries no event that could be unconfirmed or at fault.
    pub(crate) fn into_check_error(self) -> PublishError {
        let error = self.into_publish_error();

        match error.kind() {
            ErrorKind::Unconfirmed => PublishError::new(ErrorKind::Unavailable, error.report()),
            ErrorKind::Failed => PublishError::new(ErrorKind::Misconfigured, error.report()),
            _ => error,
        }
    }
}

impl Refusal {
    fn kind(&self) -> ErrorKind {
        let status = self.error.as_ref().map(|error| error.status.as_str());

        match (self.code.as_u16(), status) {
            // The publisher has checked the documented limits, so this is usually the topic's schema.
            (400, Some("INVALID_ARGUMENT")) | (413, _) => ErrorKind::Failed,
            (401, _) => ErrorKind::Unavailable,
            (429, _) => ErrorKind::Throttled,
            // The request was cancelled, timed out or failed on the server, and may have been executed.
            (408 | 409 | 499 | 500.., _) => ErrorKind::Unconfirmed,
            // A missing topic or permission, or a failed precondition such as disabled billing or an unusable key.
            _ => ErrorKind::Misconfigured,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.error {
            Some(error) => write!(f, "Pub/Sub responded with {}: {}", error.status, error.message),
            None => write!(f, "the Pub/Sub endpoint responded with HTTP {}", self.code.as_u16()),
        }
    }
}

/// The error of an event that can never be sent.
pub(crate) fn rejected(reason: String) -> PublishError {
    PublishError::new(ErrorKind::Rejected, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(code: u16, status: &str) -> Failure {
        let body = format!(r#"{{"error": {{"code": {code}, "message": "why", "status": "{status}"}}}}"#);
        Failure::of_response(StatusCode::from_u16(code).unwrap(), body.as_bytes())
    }

    #[test]
    fn documented_statuses_are_classified() {
        use ErrorKind::{Failed, Misconfigured, Throttled, Unavailable, Unconfirmed};
        let cases = [
            (400, "INVALID_ARGUMENT", Failed, Misconfigured),
            (400, "FAILED_PRECONDITION", Misconfigured, Misconfigured),
            (401, "UNAUTHENTICATED", Unavailable, Unavailable),
            (403, "PERMISSION_DENIED", Misconfigured, Misconfigured),
            (404, "NOT_FOUND", Misconfigured, Misconfigured),
            (429, "RESOURCE_EXHAUSTED", Throttled, Throttled),
            (499, "CANCELLED", Unconfirmed, Unavailable),
            (500, "INTERNAL", Unconfirmed, Unavailable),
            (503, "UNAVAILABLE", Unconfirmed, Unavailable),
            (504, "DEADLINE_EXCEEDED", Unconfirmed, Unavailable),
        ];
        for (code, status, in_publish, in_check) in cases {
            let error = failure(code, status).into_publish_error();

            assert_eq!(error.kind(), in_publish, "{status}");
            assert_eq!(error.is_ambiguous(), in_publish == Failed, "{status}");
            assert_eq!(error.report(), format!("Pub/Sub responded with {status}: why"));
            assert_eq!(failure(code, status).into_check_error().kind(), in_check, "{status}");
        }
    }

    #[test]
    fn response_of_another_server_blames_no_event_and_is_not_quoted() {
        let error = Failure::of_response(StatusCode::BAD_REQUEST, b"<html>the request</html>").into_publish_error();

        assert_eq!(error.kind(), ErrorKind::Misconfigured);
        assert_eq!(error.report(), "the Pub/Sub endpoint responded with HTTP 400");
    }
}
